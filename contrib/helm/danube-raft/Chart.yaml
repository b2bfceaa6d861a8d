apiVersion: v2
name: danube-raft
description: A distributed key-value store for cluster metadata, replicated with Raft
type: application
version: 0.13.0
