"""Client cores for backends other than Coterie's own members: etcd, Redis, ZooKeeper and locked files."""
