"""Sends a run's metrics to TensorBoard, W&B, MLflow or Trackio."""
