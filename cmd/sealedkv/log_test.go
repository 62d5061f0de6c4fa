package main

import (
	"errors"
	"fmt"
	"os"
	"testing"
)

// A peer's message that comes before the bootstrap leaves a term, and no entry.
func TestALogWithOnlyATermStarts(t *testing.T) {
	c := config{dir: t.TempDir(), name: "a", peers: map[string]string{"a": fmt.Sprintf("127.%d.%d.1", 1+os.Getpid()%250, byte(networks.Add(1)))}}
	for range 2 {
		log, err := openLog(c, newTable())
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(log.raft.Shutdown().Error(), log.store.DeleteRange(0, 100)); err != nil {
			t.Error(err)
		}
		log.close()
	}
}
