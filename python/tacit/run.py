"""Runs an unmodified DDP script over slow links: `torchrun [OPTION...] -m tacit.run SCRIPT`."""

from .torch._launch._rank import main

if __name__ == "__main__":
    main()
