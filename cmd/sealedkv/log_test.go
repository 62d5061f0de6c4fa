package main

import (
	"errors"
	"testing"

	"github.com/hashicorp/raft"
)

// A pipeline of hashicorp/raft can deadlock after a follower has refused an entry.
func TestRaftGetsNoPipeline(t *testing.T) {
	transport, err := listen("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer transport.Close()
	if _, err := transport.AppendEntriesPipeline("itself", transport.LocalAddr()); !errors.Is(err, raft.ErrPipelineReplicationNotSupported) {
		t.Errorf("a pipeline: %v", err)
	}
}
