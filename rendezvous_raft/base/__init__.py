"""What the cluster, the monitors and the code in an application share."""
