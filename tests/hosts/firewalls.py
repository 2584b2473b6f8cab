"""Firewalls and WireGuard on the virtual hosts of scripts/hosts. The tunnels are configured as the user guide describes."""

import pathlib
import re
import subprocess

GUIDE = pathlib.Path(__file__).resolve().parents[2] / "docs/guides/site-networks.md"
HUB = "10.88.0.1"


def run(host, *command, text=None):
    return subprocess.run(["on-host", str(host), *command], input=text, stdout=subprocess.PIPE, text=True,
                          check=True).stdout.strip()


def refuse_inbound(host):
    """Drops all packets from other hosts, except those of connections that this host has opened."""
    run(host, "nft", "-f", "-", text="""table ip firewall { chain input { type filter hook input priority 0;
        iifname "eth0" ct state != { established, related } drop; }; }""")


def open_firewall(host):
    run(host, "nft", "flush", "ruleset")


def start_wireguard(directory):
    """Connects hosts 2 and 3 to host 1, the hub. The tunnels end with the hosts."""
    blocks = dict(re.findall(r"```ini (\w+)\.conf\n(.*?)```", GUIDE.read_text(), re.DOTALL))
    keys = {f"PRIVATE_KEY_{host}": run(host, "wg", "genkey") for host in (1, 2, 3)}
    keys |= {name.replace("PRIVATE", "PUBLIC"): run(1, "wg", "pubkey", text=key) for name, key in keys.items()}
    for host in (1, 2, 3):
        text = blocks["hub"] if host == 1 else blocks["site"].replace("KEY_2", f"KEY_{host}").replace("0.2/24", f"0.{host}/24")
        file = pathlib.Path(directory, f"host{host}", "wg0.conf")
        file.parent.mkdir(exist_ok=True)
        file.touch(0o600)
        file.write_text(re.sub(r"P\w+_KEY_\d", lambda name: keys[name[0]], text).replace("first.example.org", "host1"))
        run(host, "mount", "-t", "tmpfs", "tmpfs", "/run")  # for the control socket of wireguard-go
        subprocess.run(["on-host", str(host), "wg-quick", "up", file], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                       check=True)
