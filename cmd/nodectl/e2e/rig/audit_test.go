//go:build rig

package rig

import (
	"encoding/json"
	"regexp"

	"github.com/keycustodian/keycustodian/node/api"
)

var saidReleased = regexp.MustCompile(`"ceremony: share released" ceremony=(\w+)`)

// releasesAreOnRecord checks that every share which a node has logged as released is in the
// audit records that all nodes have.
func (r *rig) releasesAreOnRecord() {
	r.T.Helper()
	var audit api.Audit
	if err := json.Unmarshal([]byte(r.Nodectl(nil, "audit", "-o", "json")), &audit); err != nil {
		r.T.Fatal(err)
	}
	opened, recorded, said := map[string]bool{}, map[string]int{}, map[string]int{}
	for _, record := range audit.Records {
		switch record.Action {
		case "ceremony.open":
			opened[record.Target] = true
		case "share.release":
			recorded[record.Target]++
		}
	}
	for _, n := range r.Nodes {
		for _, line := range saidReleased.FindAllSubmatch(r.machines.said(n), -1) {
			said[string(line[1])]++
		}
	}
	checked := 0
	for ceremony, count := range said {
		if !opened[ceremony] {
			continue // from an earlier run
		}
		if checked++; count > recorded[ceremony] {
			r.T.Errorf("in ceremony %s %d shares were released, and the record has %d", ceremony, count, recorded[ceremony])
		}
	}
	if checked == 0 {
		r.T.Errorf("no release was checked, of %d in the record", len(recorded))
	}
}
