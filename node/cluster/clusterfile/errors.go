package clusterfile

import "errors"

// ErrNotSaved means that a client could not save its current member list to the cluster file.
var ErrNotSaved = errors.New("the cluster file was not refreshed")
