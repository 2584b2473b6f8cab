"""Synchronizes the parameters of each optimizer between the sites."""
