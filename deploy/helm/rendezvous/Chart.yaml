apiVersion: v2
name: rendezvous
description: The nodes and monitors of a Rendezvous cluster in one region
type: application
version: 0.12.0
appVersion: 0.12.0
kubeVersion: ">=1.25.0-0"
