package api

import "time"

// Drills says when a drill last proved that a restore would work, and when the next ones are opened.
type Drills struct {
	// Last is the last drill that succeeded; null if the node knows of none.
	Last *Drill `json:"last,omitempty"`
	// EverySeconds is the age of Last at which a node opens a drill; 0 if no node does.
	EverySeconds int64 `json:"every_seconds,omitempty"`
	// Nodes are the names of the members that have a schedule.
	Nodes []string `json:"nodes,omitempty"`
	// Waiting is the ID of the scheduled drill that waits for approvals; empty if none does.
	Waiting string `json:"waiting,omitempty"`
}

// Drill is a drill that succeeded.
type Drill struct {
	// Ceremony is its ID. The cluster may have forgotten the ceremony.
	Ceremony string `json:"ceremony"`
	// At is when it ended.
	At time.Time `json:"at"`
	// Node is the name of the member whose scratch device it used.
	Node string `json:"node"`
	// Epoch of the shares that it proved.
	Epoch uint64 `json:"epoch"`
	// Detail says how many keys it restored.
	Detail string `json:"detail,omitempty"`
}
