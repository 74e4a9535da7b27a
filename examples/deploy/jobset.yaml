# Four replicas of two pods each, for Kubernetes 1.29 or newer with JobSet installed.
# The job has 64 ranks, so let train.py set planned_world_size to 64 or a multiple of it (docs/planned-batch.md).
# It needs etcd.yaml, a ReadWriteMany volume claim named `checkpoints`, and a secret:
#     kubectl create secret generic llm-7 --from-literal=token="$(openssl rand -hex 32)"
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata: {name: llm-7}
spec:
  network: {enableDNSHostnames: true, publishNotReadyAddresses: true}  # The pods of a replica find its first pod by name.
  replicatedJobs:
    - name: trainer
      replicas: 1  # One Job holds all replicas, because a JobSet ends all of its Jobs when one of them fails.
      template:
        spec:
          completionMode: Indexed
          completions: 8  # Pods 0 and 1 form trainer-0, pods 2 and 3 form trainer-1, and so on.
          parallelism: 8
          backoffLimitPerIndex: 100  # crashes of one replica; the other replicas are not affected
          podReplacementPolicy: Failed  # A new pod waits until the old one, which has the same name in ftkit, has exited.
          podFailurePolicy:
            rules:
              - action: Ignore  # The pod was preempted or evicted.
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              - action: Ignore  # The replica has left on request.
                onExitCodes: {containerName: trainer, operator: In, values: [75]}
              - action: FailIndex  # A restart would not help. FailJob would end the healthy replicas too.
                onExitCodes: {containerName: trainer, operator: In, values: [2, 76]}  # 76: a new pod might get the same bad GPU.
          template:
            metadata: {labels: {ftkit-job: llm-7, ftkit-etcd: client}}  # for network-policy.yaml
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120  # longer than a step plus a checkpoint
              containers:
                - name: trainer
                  image: registry.example.com/llm:7  # your image, with ftkit and /app/train.py
                  workingDir: /app
                  command: [ftkit, run, --nnodes, "2", --nproc-per-node, "8", --, train.py]
                  resources:
                    requests: {cpu: "64", memory: 400Gi}
                    limits: {nvidia.com/gpu: 8, memory: 400Gi}
                  # Without an RDMA device, NCCL uses TCP between pods. Add your cluster's resource to the limits, such as
                  # `rdma/hca: 1` or `vpc.amazonaws.com/efa: 4`, and the capability IPC_LOCK, so that NCCL can pin memory.
                  # Uncomment the next line if `ftkit doctor` asks for it; see docs/gpus.md#containers.
                  # securityContext: {capabilities: {add: [SYS_NICE]}}
                  env:
                    - name: FTKIT_ETCD
                      value: http://etcd-0.etcd:2379,http://etcd-1.etcd:2379,http://etcd-2.etcd:2379
                    - {name: FTKIT_JOB, value: llm-7}
                    - {name: FTKIT_EXPECTED_REPLICAS, value: "4"}
                    - {name: FTKIT_CHECKPOINT_DIR, value: /checkpoints/llm-7}
                    - name: FTKIT_RUN_ID  # the same in all pods; it changes when you create the JobSet again
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
                    - name: FTKIT_TOKEN
                      valueFrom: {secretKeyRef: {name: llm-7, key: token}}
                  volumeMounts:
                    - {name: shm, mountPath: /dev/shm}
                    - {name: checkpoints, mountPath: /checkpoints}
              volumes:
                - name: shm  # NCCL and data loader workers need more than the default of 64 MB.
                  emptyDir: {medium: Memory, sizeLimit: 32Gi}
                - name: checkpoints
                  persistentVolumeClaim: {claimName: checkpoints}
