"""Read, write and watch etcd, and run a local etcd server. This package does not import torch."""
