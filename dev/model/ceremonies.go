package model

// Ceremonies is the model of how shares are dealt, proven, kept and erased, with a
// log that tells the truth. Its fields say what can happen; if none is set, only a
// create or reshares can.
type Ceremonies struct {
	Nodes   int // at the start, all members
	Holders int // this many nodes, from the first on, have shares at the start; 0: there is no DKEK yet
	// Sharings is how many sharings are dealt, in addition to the one at the start.
	Sharings int
	// HolderSets are the sets of holders that a create or reshare may name; nil: every set.
	HolderSets []Nodes
	// Openers are the nodes that open ceremonies; 0: every member.
	Openers Nodes
	// WithoutDevice are the nodes that prove no shares at a reshare, since they have
	// no scratch device. For a drill they get one.
	WithoutDevice Nodes

	// FromFiles lets a create or reshare deal shares that people type in.
	FromFiles bool
	// Rotations lets nodes change their keys. This changes nothing in the model: it
	// is for tests that compare the software with the model.
	Rotations bool

	Drills bool
	// Provisions fill the devices of members, and may name a reshare that will follow.
	Provisions bool
	Restarts   bool
	Losses     int // nodes that may be lost permanently
	Absences   int // nodes that may be away at the same time, and come back unchanged
	Removals   int // members that may be removed
	Damages    int // files of shares that may become unreadable
	Backups    bool

	Fault Fault
}

// Fault switches off a rule of a model. Each model has faults of its own. The tests
// set them one by one, and check that a property is then violated.
type Fault uint32

const (
	// CloseUnchecked brings a sharing into force on the reports alone: nobody asks
	// whether enough holders are still available.
	CloseUnchecked Fault = 1 << iota
	// ForgetAway brings a sharing into force although, once the absent nodes are
	// back, it can lose fewer holders than the one before it could.
	ForgetAway
	// KeepCeremonies ends nothing when a member is removed, as command version 2 does.
	KeepCeremonies
	// ForgetDue counts a reshare as done even if shares of the new sharing were
	// released for nothing, as command version 2 does.
	ForgetDue
	// CiteUnended lets a reshare follow a provision that has not ended yet, as
	// command version 2 does.
	CiteUnended
	// TornReports makes nodes add lines to the file of reported shares instead of replacing
	// it. A starts with an incomplete line, and so cannot tell which shares it may drop.
	TornReports
	// KeepMemory lets a node keep its key and the shares that it gathered after its report.
	KeepMemory
	// DrillStagedOnly allows no drill of the sharing in force while another one is staged.
	DrillStagedOnly

	// EraseEarly lets a holder erase its former share once it has the new one.
	EraseEarly
	// CloseEarly brings a sharing into force once one holder has reported.
	CloseEarly
	// EraseUnread lets a holder erase its former share without reading the new one.
	EraseUnread
	// RemoveFreely allows the removal of members that are needed to put the DKEK together.
	RemoveFreely
	// NeverDue never says that a reshare is due.
	NeverDue
)

// CommandVersion2 has the faults that the replicated state has at that version.
const CommandVersion2 = KeepCeremonies | ForgetDue | CiteUnended

func (m *Ceremonies) has(f Fault) bool { return m.Fault&f != 0 }

// Start returns a cluster in which the first sharing is in force, or one without a DKEK.
func (m *Ceremonies) Start() State {
	s := State{Log: Log{Members: First(m.Nodes)}}
	if m.has(TornReports) {
		s.Torn = First(1)
	}
	if m.Holders == 0 {
		return s
	}
	all := First(m.Holders)
	s.Sharings[0] = Sharing{Status: Proven, Epoch: 1, Attempt: 1, Holders: all, Acked: all, Reported: all}
	s.Shares[0] = all
	if m.Backups {
		s.Reporter[0], s.Proofs[0] = all, s.Members
	}
	s.Known, s.Epoch, s.Attempt = 1, 1, 1
	return s
}

// Unaided reports whether honest software does a step by itself.
func (m *Ceremonies) Unaided(a Action) bool {
	switch a.Kind {
	case Opens:
		return a.Cites // the leader opens it
	case Approves, Removes, Recovers, RotatesKey, Restarts, IsLost, GoesAway, ComesBack, IsDamaged, BacksUp, Restores:
		return false
	case Closes:
		return a.Outcome != Denied && a.Outcome != Expired
	}
	return true
}
