"""A Kubernetes cluster with real kubelets on one machine. See docs/contributing/testing.md."""
