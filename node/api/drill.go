package api

import "time"

// Drills reports when a drill last proved that a restore would work, and how drills are scheduled.
type Drills struct {
	// Last is the most recent successful drill. It is omitted if the node knows of none.
	Last *Drill `json:"last,omitempty"`
	// EverySeconds is the age of Last at which a node opens a new drill, or 0 if no node has a schedule.
	EverySeconds int64 `json:"every_seconds,omitempty"`
	// Nodes are the names of the members that have a schedule.
	Nodes []string `json:"nodes,omitempty"`
	// Waiting is the ID of the scheduled drill that is waiting for approvals, if any.
	Waiting string `json:"waiting,omitempty"`
}

// Drill is a drill that succeeded.
type Drill struct {
	// Ceremony is the drill's ID. The cluster may no longer have the ceremony's record.
	Ceremony string `json:"ceremony"`
	// At is when the drill ended.
	At time.Time `json:"at"`
	// Node is the name of the member whose scratch device was used.
	Node string `json:"node"`
	// Epoch is the number of the sharing that the drill proved.
	Epoch uint64 `json:"epoch"`
	// Detail describes how many keys the drill restored.
	Detail string `json:"detail,omitempty"`
}
