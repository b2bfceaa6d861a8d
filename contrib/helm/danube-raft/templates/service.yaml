apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the nodes must resolve each other before they are ready
  selector: {app: {{ quote .Release.Name }}}
  ports:
    - {name: raft, port: 7650}
    - {name: client, port: 7750}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379}
    {{- end }}
