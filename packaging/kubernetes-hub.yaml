# A hub on Kubernetes 1.27 or newer. See docs/manual/service.md.
# The image has Viaduct, and in /app the spec and the program. The spec's first site is:
#   {name: hub, ranks: 0, door: "0.0.0.0:7443", door_address: "NAME_OF_THE_LOAD_BALANCER:7443"}
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: viaduct-hub}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 100Gi}}    # for the last checkpoint and the export
---
apiVersion: v1
kind: Service
metadata: {name: viaduct-hub}
spec:
  type: LoadBalancer
  selector: {app.kubernetes.io/name: viaduct-hub}
  ports: [{port: 7443}]
  publishNotReadyAddresses: true             # the sites still save through a pod that terminates
---
apiVersion: batch/v1
kind: Job
metadata: {name: viaduct-hub}
spec:
  backoffLimit: 1000
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: Ignore
        onExitCodes: {operator: In, values: [143]}
      # These need a person. Code 6 is tried again, because an earlier pod may still hold the run.
      - action: FailJob
        onExitCodes: {operator: In, values: [2, 3, 4, 5]}
  template:
    metadata:
      labels: {app.kubernetes.io/name: viaduct-hub}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 900     # for the save of the sites
      enableServiceLinks: false              # their variables would begin with VIADUCT_
      automountServiceAccountToken: false    # a site with `via: kubernetes` needs an account
      containers:
        - name: hub
          image: registry.example.org/team/train:1
          workingDir: /app
          command: [viaduct, run, /app/job.yaml, --dir, /data/run, --managed, --attempt, $(ATTEMPT)]
          env:
            # To resume after a failure or `viaduct stop`, delete the Job, raise this, and apply.
            - {name: ATTEMPT, value: "1"}
          ports: [{containerPort: 7443}]
          resources: {requests: {cpu: "2", memory: 8Gi}}    # `viaduct plan` shows the memory
          volumeMounts: [{name: data, mountPath: /data}, {name: shm, mountPath: /dev/shm}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: viaduct-hub}}
        - {name: shm, emptyDir: {medium: Memory}}
