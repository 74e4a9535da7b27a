"""Views of a job, built from its etcd keys: a status report, an event timeline and a live dashboard.

`health.py` judges the job's health, and `metrics.py` provides its Prometheus metrics.
"""
