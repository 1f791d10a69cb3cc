"""The client's core for ZooKeeper."""
