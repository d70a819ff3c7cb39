apiVersion: v2
name: helenus
description: A wide-column database compatible with Apache Cassandra
type: application
version: 0.12.0-dev
appVersion: 0.12.0-dev
kubeVersion: ">=1.25.0-0"
