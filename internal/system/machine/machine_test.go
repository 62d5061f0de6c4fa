package machine

import "testing"

func TestAContainerIsOnTheMachineOfItsHost(t *testing.T) {
	host := Hash("system kernel")
	for ids, want := range map[string]bool{" kernel": true, "system rebooted": true, "other another": false, " ": false} {
		if got := Same(host, Hash(ids)); got != want {
			t.Errorf("Same(host, %q) = %v", ids, got)
		}
	}
}
