"""The client's core for etcd."""
