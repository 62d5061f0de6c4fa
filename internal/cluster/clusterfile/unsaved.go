package clusterfile

import "errors"

// ErrNotSaved means that a client could not store the members that it knows.
var ErrNotSaved = errors.New("the cluster file was not refreshed")
