// What sockets of a job need beyond what asio does for them.
#pragma once

namespace tacit::tcp {

// Closes it in programs that this process starts and in processes that it forks, such as those that load data
// for PyTorch: whoever else held it would keep the others from learning that this process has died, and its
// port taken. For any socket.
void keep_from_children(int socket);

// For a TCP socket that is connected. Small messages leave at once, and in long periods without any the other
// end is asked now and then whether it is there, so that no firewall on the way forgets the connection.
//
// On a short way, what the kernel keeps for a socket grows far beyond what the way needs, and falls out of
// the caches before it is received: kept to an eighth of a megabyte, a transfer costs a quarter less. That
// also keeps short the queues behind which acknowledgements wait, for data goes both ways in every round.
// CUBIC takes their delay for a full link and keeps its window too small for long: Reno goes on until it
// loses something. Long ways are left alone.
//
// The send buffer and the algorithm are changed only if the socket uses CUBIC and TACIT_SOCKET_TUNING is not
// 0.
void suit(int socket);

// As Stream::unanswered_s.
double unanswered_s(int socket);
// As Stream::has_arrived.
bool has_arrived(int socket);

}  // namespace tacit::tcp
