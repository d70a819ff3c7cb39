apiVersion: v2
name: helenus
description: A wide-column database compatible with Apache Cassandra
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.25.0-0"
