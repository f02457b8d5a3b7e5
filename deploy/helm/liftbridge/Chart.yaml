apiVersion: v2
name: liftbridge
description: Durable, replicated log server for NATS
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.25.0-0"
keywords: [nats, log, streaming]
