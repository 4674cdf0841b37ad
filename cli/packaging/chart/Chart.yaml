apiVersion: v2
name: cairnlog
description: Crash-safe replicated log
type: application
version: 0.1.1
# For `ordinals.start` of StatefulSets, the label `pod-index`, and the `sleep` hook.
kubeVersion: ">=1.31.0-0"
