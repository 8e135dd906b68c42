# Region west. HUB is where the hub's Service leafnodes is reached from here.
# Without the inner quotes, NATS would take some names for numbers.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../region
patches:
  - target: {kind: StatefulSet, name: nats}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/env/0, value: {name: SERVER_NAME, value: '"west"'}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: REGION, value: '"west"'}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: HUB, value: '"nats://region:$(PASSWORD)@hub.example:7422"'}}
  - target: {kind: Job, name: learners}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/args
        value: ["learner", "/etc/decodiloco/run.toml", "--id", "west-$(JOB_COMPLETION_INDEX)", "--set", "here.region=west"]
