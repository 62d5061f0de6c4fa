package model

// A backup of the replicated state is made once, and may be restored once: by members that
// still run, on one member's plan.

// backUp copies the replicated state. Ceremonies that are open end as void when the
// copy is restored.
func (x *successors) backUp() {
	if !x.Backups || x.from.BackedUp {
		return
	}
	x.add(Action{Kind: BacksUp}, func(s *State) {
		saved := *s
		x.voidAll(&saved)
		s.Backup, s.BackedUp = saved.Log, true
	})
}

func (m *Ceremonies) voidAll(s *State) {
	for i := range s.Open {
		if s.Open[i].Kind != None {
			m.close(s, &s.Open[i], Void)
		}
	}
	s.Successor = 0 // its approvals are of a former incarnation
}

// restore replaces the log with the backup, and goes on with the sharing that the
// plan's maker saw proven last. A majority of the members that go on must agree with
// the plan. The model assumes that members checked the proof of the sharing in force
// before they were stopped, as members do immediately. A member that had not would go
// on with shares that others have erased.
func (x *successors) restore() {
	s := &x.from
	if !s.BackedUp || s.Restored || s.HasDKEK() && s.hasValidProof() && !s.Proofs[s.InForce].Contains(s.live()) {
		return
	}
	members := s.Backup.Members & s.live()
	for maker := range members.All() {
		inForce, epoch := s.sharingAfterRestore(maker, s.Backup.InForce), s.highestEpoch(maker)
		var agree Nodes
		for n := range members.All() {
			if s.sharingAfterRestore(n, inForce) == inForce && s.highestEpoch(n) <= epoch &&
				s.canResumeWith(n, inForce) {
				agree |= NodesOf(n)
			}
		}
		if agree.Has(maker) && 2*agree.Len() > members.Len() {
			x.add(Action{Kind: Restores, Node: maker, Sharing: inForce, Holders: agree}, func(s *State) {
				x.applyRestore(s, members, inForce, epoch)
			})
		}
	}
}

// sharingAfterRestore returns the newest sharing that a node has seen proven, or the planned
// one if that is newer.
func (s *State) sharingAfterRestore(n Node, planned uint8) uint8 {
	for i := range s.Known {
		if s.Proofs[i].Has(n) && s.Sharings[i].Epoch > s.Sharings[planned].Epoch {
			planned = i
		}
	}
	return planned
}

// highestEpoch returns the highest epoch of which a node has a share or a proof.
func (s *State) highestEpoch(n Node) (epoch uint8) {
	for i := range s.Known {
		if (s.Shares[i] | s.Proofs[i]).Has(n) {
			epoch = max(epoch, s.Sharings[i].Epoch)
		}
	}
	return epoch
}

// canResumeWith reports whether a node can go on with this sharing. It cannot if it should
// hold a share of it but has only other shares: it has then seen this sharing replaced.
func (s *State) canResumeWith(n Node, sharing uint8) bool {
	if !s.Sharings[sharing].Holders.Has(n) || s.Shares[sharing].Has(n) {
		return true
	}
	for i := range s.Known {
		if s.Shares[i].Has(n) {
			return false
		}
	}
	return true
}

func (m *Ceremonies) applyRestore(s *State, members Nodes, inForce, epoch uint8) {
	before := s.Log
	s.Log, s.Backup, s.Restored = s.Backup, Log{}, true
	s.Open = [ceremonies]Ceremony{}
	for i, sharing := range before.Sharings[:before.Known] {
		if s.Sharings[i].Status == Unused {
			s.Sharings[i] = Sharing{
				Status: Forgotten, Epoch: sharing.Epoch, Attempt: sharing.Attempt, Holders: sharing.Holders,
			}
		}
	}
	m.remove(s, s.Members&^members)
	if inForce != s.InForce {
		m.activateSharing(s, inForce)
	}
	s.Known, s.Epoch, s.Attempt = before.Known, max(s.Epoch, epoch)+1, 0
}
