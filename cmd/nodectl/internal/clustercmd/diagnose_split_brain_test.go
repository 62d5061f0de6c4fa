package clustercmd

import (
	"strings"
	"testing"
)

func TestNodesOfTwoIncarnations(t *testing.T) {
	for want, quorum := range map[string]struct{ newer, former bool }{
		"there are two clusters": {true, true},
		"to finish the restore":  {false, false},
		"":                       {true, false}, // the others are about to get the new state
	} {
		heard := ward3()
		for _, w := range heard {
			w.status.Cluster.Incarnation, w.status.Quorum = 1, quorum.former
		}
		heard[1].status.Cluster.Incarnation, heard[1].status.Quorum = 2, quorum.newer
		causes := diagnose("ours", heard)
		first := causes[0].What + causes[0].Fix
		if !strings.Contains(first, want) || strings.HasPrefix(first, "b has been restored") != (want != "") || quorum.former && len(causes) > 1 {
			t.Errorf("%+v: %+v", quorum, causes)
		}
	}
}

func TestAFollowerThatAwaitsTheNewStateIsNoSecondCluster(t *testing.T) {
	heard := ward3()
	for _, w := range heard {
		w.status.Cluster.Incarnation, w.status.Leader = 2, "0"
	}
	heard[1].status.Cluster.Incarnation = 1
	if causes := diagnose("ours", heard); strings.Contains(causes[0].What, "two clusters") {
		t.Errorf("%+v", causes)
	}
}

func TestNodesOfAnotherClusterHaveNoQuorumOfOurs(t *testing.T) {
	if causes := diagnose("another", ward3()); !strings.Contains(causes[0].What, "no member") {
		t.Errorf("%+v", causes)
	}
}
