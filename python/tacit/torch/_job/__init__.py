"""Connects the ranks of a job, and runs collectives and copies between its sites."""
