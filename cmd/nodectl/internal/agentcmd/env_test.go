package agentcmd

import (
	"net"
	"sync"
	"testing"
)

func TestEnvWaitsForAllSocketsOfAStartingAgent(t *testing.T) {
	t.Chdir(t.TempDir())
	first, err := net.Listen("unix", "pkcs11")
	if err != nil {
		t.Fatal(err)
	}
	var agent sync.WaitGroup
	defer agent.Wait() // a listener removes its file by name, which would hit the folder of the next test
	defer first.Close()
	agent.Go(func() { // opens its last socket only after the first look at the folder
		for i := 0; ; i++ {
			conn, err := first.Accept()
			if err != nil {
				return
			}
			if i == 1 {
				if last, err := net.Listen("unix", "ssh"); err == nil {
					defer last.Close()
				}
			}
			conn.Close()
		}
	})
	if open, err := probeSocketsWhenReady(t.Context(), ".", agentOptions{}); err != nil || len(open) != 2 {
		t.Errorf("%v, %v", open, err)
	}
}
