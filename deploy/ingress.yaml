# Publishes the Service of kubernetes.yaml at wss://push.example.org and https://push.example.org/v1/, without its admin port.
# The nodes have a host name of their own, so no controller has to rewrite paths.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: multibeam
  # Connections must be allowed to idle for more than three times heartbeat_interval_ms. Each controller has its own
  # annotations for that; these are for ingress-nginx and for the controller of HAProxy.
  annotations:
    nginx.ingress.kubernetes.io/proxy-read-timeout: "75"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "75"
    haproxy.org/timeout-server: 75s
spec:
  tls:
    - hosts: [push.example.org]
      secretName: multibeam-ingress
  rules:
    - host: push.example.org
      http:
        paths:
          # WebSocket
          - path: /
            pathType: Exact
            backend:
              service: {name: multibeam, port: {name: clients}}
          # Server-sent events
          - path: /v1/subscribe
            pathType: Exact
            backend:
              service: {name: multibeam, port: {name: clients}}
          # The HTTP API
          - path: /v1
            pathType: Prefix
            backend:
              service: {name: multibeam, port: {name: api}}
          # The JavaScript SDK. ingress-nginx accepts a dot only with this type of path.
          - path: /multibeam.min.js
            pathType: ImplementationSpecific
            backend:
              service: {name: multibeam, port: {name: api}}
