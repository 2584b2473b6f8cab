"""Firewalls on the virtual hosts of scripts/hosts."""

import subprocess


def run(host, *command, text=None):
    return subprocess.run(
        ["on-host", str(host), *command], input=text, stdout=subprocess.PIPE, text=True, check=True
    ).stdout.strip()


def refuse_inbound(host):
    """Drops all packets from other hosts, except those of connections that this host has opened."""
    run(
        host,
        "nft",
        "-f",
        "-",
        text="""table ip firewall { chain input { type filter hook input priority 0;
        iifname "eth0" ct state != { established, related } drop; }; }""",
    )


def open_firewall(host):
    run(host, "nft", "flush", "ruleset")
