"""`decodiloco track`: sends the metrics of a run to an experiment tracker."""
