"""Views of a job, built from its etcd keys and its event log.

`status.py` serves `ftkit status`, `report_views.py` serves `ftkit report`, `timeline.py` serves `ftkit watch`
and `board.py` serves the dashboard. All of them take the job's faults from `account.py`.

`health.py` judges the job's health, and `metrics.py` provides its Prometheus metrics.
"""
