"""The data and the interface of each release, and upgrades from one program to another."""
