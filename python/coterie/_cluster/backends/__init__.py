"""Cores of a client for the backends other than Coterie's members: etcd, Redis, ZooKeeper and locked files."""
