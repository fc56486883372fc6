# Tells Grafana to load the JSON files in this directory. scripts/generate/gen_dashboards.py writes them.
apiVersion: 1
providers:
  - name: Rendezvous
    folder: Rendezvous
    options: {path: /etc/grafana/provisioning/dashboards}
