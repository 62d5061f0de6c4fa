package model

// Status says how far a sharing has got, as fsm.SharingStatus does.
type Status uint8

const (
	Unused Status = iota // not in the log
	Dealing
	Staged
	Proven // in force
	Superseded
	Dropped
	Forgotten // dealt after the backup that was restored
)

// MaxSharings is how many sharings a state has room for; the first one is number 0.
const MaxSharings = 3

// Sharing is what the log contains about one sharing of the DKEK.
type Sharing struct {
	Status         Status
	Epoch, Attempt uint8
	Holders        Nodes
	Acked          Nodes // holders that have their share
	Reported       Nodes // holders whose device got the DKEK from its shares
	// Exposed says that whole shares of it went to a node that never reported on them.
	Exposed bool
	// Unapproved says that it was dealt on the approvals of a provision that then
	// came to nothing.
	Unapproved bool
}

// threshold returns the lowest threshold that the policy allows.
func (s *Sharing) threshold() int { return s.Holders.Len()/2 + 1 }

// CeremonyKind says what a ceremony is for.
type CeremonyKind uint8

const (
	None CeremonyKind = iota
	Create
	Reshare
	Drill
	Provision
)

func (k CeremonyKind) String() string {
	return [...]string{"none", "create", "reshare", "drill", "provision"}[k]
}

// Ceremony is an open ceremony: what the log contains about it, and what is only in memory.
type Ceremony struct {
	Kind       CeremonyKind
	Sharing    uint8 // that it deals, or that it proves
	FromFiles  bool  // the dealers are given what they deal
	Opener     Node
	Approved   bool
	Dealers    Nodes
	Recipients Nodes
	Dealt      Nodes // dealers whose dealing is recorded
	Released   bool  // a holder may have given something away
	GivenTo    Nodes // to whom whole shares may have gone
	Reported   Nodes
	Successor  Nodes // of a provision: the holders of the reshare that will follow it, 0 for none
	Followed   uint8 // of a provision: the sharing that this reshare deals, if it was opened early

	Keys     Nodes // recipients that can decrypt what they are given and, in a drill, know what they found
	Secrets  Nodes // dealers that still have what they dealt
	Gathered Nodes // recipients that have the shares of a quorum or, in a provision, a device filled from them
}

func (c *Ceremony) deals() bool { return c.Kind == Create || c.Kind == Reshare }

// isProvisioned reports whether a provision has already put the DKEK into a node's device: a
// restart then does not end the provision.
func (c *Ceremony) isProvisioned(n Node) bool { return c.Kind == Provision && c.Gathered.Has(n) }

// The ceremonies that can be open: one that deals a sharing, and one that fills a device.
const (
	dealing = iota
	filling
	ceremonies
)

// Log is the replicated state, without the open ceremonies.
type Log struct {
	Members        Nodes
	Sharings       [MaxSharings]Sharing
	Known          uint8 // sharings so far
	InForce        uint8 // the sharing in force, if Proven
	Epoch, Attempt uint8 // the highest so far
	Due            bool  // a reshare is due
	Successor      Nodes // the holders of the reshare that may follow the last successful provision, until it is opened
}

// State is the replicated state, the disks and the memories of all nodes.
type State struct {
	Log
	Open [ceremonies]Ceremony

	Shares   [MaxSharings]Nodes // nodes that have the file of their share
	Reporter [MaxSharings]Nodes // nodes that have written down that they report
	Torn     Nodes              // nodes whose file of such notes is damaged: see TornReports
	Proofs   [MaxSharings]Nodes // nodes that have checked and kept the proof that it is in force
	Lost     Nodes              // machines that are lost permanently, with their disks
	Away     Nodes              // machines that cannot be reached for a while
	Removals uint8
	Damages  uint8

	Backup             Log
	BackedUp, Restored bool
}

// Running returns the open ceremony of a kind. If there is none, the result has the kind None.
func (s *State) Running(kind CeremonyKind) *Ceremony {
	for i := range s.Open {
		if s.Open[i].Kind == kind {
			return &s.Open[i]
		}
	}
	return new(Ceremony)
}

// HasDKEK reports whether a sharing is in force.
func (s *Log) HasDKEK() bool { return s.Sharings[s.InForce].Status == Proven }

// live returns the members that run and can be reached.
func (s *State) live() Nodes { return s.Members &^ (s.Lost | s.Away) }

// hasMajority reports whether enough members run to commit anything.
func (s *State) hasMajority() bool { return 2*s.live().Len() > s.Members.Len() }

// hasValidProof reports whether a node that checks the proof of the sharing in force accepts it.
func (s *Log) hasValidProof() bool {
	inForce := &s.Sharings[s.InForce]
	return inForce.Acked == inForce.Holders && inForce.Reported == inForce.Holders && !inForce.Unapproved
}

// readyHolders returns the holders that can give their share of a sharing now.
func (s *State) readyHolders(sharing uint8) Nodes {
	return s.live() & s.Sharings[sharing].Holders & s.Shares[sharing]
}

// lossMargin returns how many more holders of the sharing in force can be lost, if those
// that are away come back.
func (s *State) lossMargin() int {
	return (s.Members & s.Sharings[s.InForce].Holders & s.Shares[s.InForce]).Len() - s.Sharings[s.InForce].threshold()
}

// liveMargin returns how many more holders of the sharing in force can be lost now; below
// 0, the DKEK cannot be put together.
func (s *State) liveMargin() int {
	return s.readyHolders(s.InForce).Len() - s.Sharings[s.InForce].threshold()
}

// Quorum returns the holders whose shares x proves. It mirrors assignedProofQuorum in
// node/internal/ceremony.
func Quorum(holders Nodes, x Node) Nodes {
	t := holders.Len()/2 + 1
	all, at := make([]Node, 0, MaxNodes), 0
	for n := range holders.All() {
		if n == x {
			at = len(all)
		}
		all = append(all, n)
	}
	quorums := len(all) - t + 1
	if at == quorums && len(all) == 2*quorums-1 && t > 1 {
		return NodesOf(all[:t-2]...) | NodesOf(all[t-1], all[len(all)-1])
	}
	return NodesOf(all[:t-1]...) | NodesOf(all[t-1+at%quorums])
}
