"""Cores of a client for other services than Coterie's members: etcd, Redis, ZooKeeper and locked files."""
