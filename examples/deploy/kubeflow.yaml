# NEVER DEPLOYED: this recipe was only checked against the API models of Kubeflow Trainer 2.3.0.
# Four replicas of two pods each. The runtime wraps jobset.yaml, whose comments explain the fields.
# The job has 64 ranks, so let train.py set planned_world_size to 64 or a multiple of it (docs/planned-batch.md).
# It needs etcd.yaml, a ReadWriteMany volume claim named `checkpoints`, and a secret:
#     kubectl create secret generic llm-7 --from-literal=token="$(openssl rand -hex 32)"
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata: {name: ftkit-llm-7}
spec:
  mlPolicy: {numNodes: 8}  # Do not add `torch`, which would start one torchrun across all pods.
  template:
    spec:
      network: {enableDNSHostnames: true, publishNotReadyAddresses: true}
      replicatedJobs:
        - name: node
          replicas: 1
          template:
            metadata: {labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}}
            spec:
              completionMode: Indexed
              backoffLimitPerIndex: 100
              podReplacementPolicy: Failed
              podFailurePolicy:
                rules:
                  - action: Ignore
                    onPodConditions: [{type: DisruptionTarget, status: "True"}]
                  - action: Ignore
                    onExitCodes: {containerName: node, operator: In, values: [75]}
                  - action: FailIndex
                    onExitCodes: {containerName: node, operator: In, values: [2, 76]}
              template:
                metadata: {labels: {ftkit-job: llm-7, ftkit-etcd: client}}  # for network-policy.yaml
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 120  # longer than a step plus a checkpoint
                  containers:
                    - name: node  # Kubeflow Trainer requires this name.
                      image: registry.example.com/llm:7  # your image, with ftkit and /app/train.py
                      workingDir: /app
                      command: [ftkit, run, --nnodes, "2", --nproc-per-node, "8", --, train.py]
                      resources:
                        requests: {cpu: "64", memory: 400Gi}
                        limits: {nvidia.com/gpu: 8, memory: 400Gi}
                      # Uncomment the next line if `ftkit doctor` asks for it; see docs/gpus.md#containers.
                      # securityContext: {capabilities: {add: [SYS_NICE]}}
                      env:
                        - name: FTKIT_ETCD
                          value: http://etcd-0.etcd:2379,http://etcd-1.etcd:2379,http://etcd-2.etcd:2379
                        - {name: FTKIT_JOB, value: llm-7}
                        - {name: FTKIT_EXPECTED_REPLICAS, value: "4"}
                        - {name: FTKIT_CHECKPOINT_DIR, value: /checkpoints/llm-7}
                        - name: FTKIT_RUN_ID  # the same in all pods; it changes when you create the TrainJob again
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
                        - name: FTKIT_TOKEN
                          valueFrom: {secretKeyRef: {name: llm-7, key: token}}
                      volumeMounts:
                        - {name: shm, mountPath: /dev/shm}
                        - {name: checkpoints, mountPath: /checkpoints}
                  volumes:
                    - name: shm
                      emptyDir: {medium: Memory, sizeLimit: 32Gi}
                    - name: checkpoints
                      persistentVolumeClaim: {claimName: checkpoints}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: {name: llm-7}
spec:
  runtimeRef: {name: ftkit-llm-7}
