# Closes the ports of etcd.yaml and of job.yaml or jobset.yaml to all other pods.
# The cluster's network plugin must enforce NetworkPolicy. It does not cover RDMA or pods on the host's network.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: etcd}
spec:
  podSelector: {matchLabels: {app: etcd}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: etcd}}}]
      ports: [{port: 2379}, {port: 2380}]
    - from:  # Give this label to the pods of `ftkit dashboard` and `ftkit status` too.
        - podSelector: {matchLabels: {ftkit-etcd: client}}
      ports: [{port: 2379}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: llm-7}
spec:
  podSelector: {matchLabels: {ftkit-job: llm-7}}
  policyTypes: [Ingress]
  ingress:  # The replicas pick their ports at random.
    - from: [{podSelector: {matchLabels: {ftkit-job: llm-7}}}]
