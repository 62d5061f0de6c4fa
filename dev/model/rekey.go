package model

import "fmt"

// Rekey is the model of a replacement of the DKEK, with a log that tells the truth. A, B and C hold the old DKEK,
// and two shares are enough. A reshare is one step here: [Ceremonies] has its parts.
type Rekey struct {
	Liars     Nodes // as writers they may commit anything, and as checkers accept it
	Losses    int   // nodes that may be lost permanently
	Removals  int   // members that may be removed although they run
	Backups   bool
	Adoptions bool // A's device keeps a key aside
	Fault     Fault
}

const (
	// EraseAtDeal lets nodes erase their old shares as after any reshare.
	EraseAtDeal Fault = 1 << iota
	// RemoveWhileDue allows the removal of a member whose old share the rewrap needs.
	RemoveWhileDue
	// RestoreRetired restores a backup that needs the old DKEK after that was retired.
	RestoreRetired
	// RetireUntried lets holders report on a retire without trying the keys.
	RetireUntried
	// DropUnchecked ends a rewrap with the writer's report.
	DropUnchecked
	// AdoptUnchecked lets an adoption go on without another rewrap.
	AdoptUnchecked
	// RestoreUndoes makes a restore go back to the backup's sharing.
	RestoreUndoes
	// MakeInOldDevice accepts new keys under the old DKEK.
	MakeInOldDevice
	// WriteOnce refuses to replace the new blob of a failed rewrap.
	WriteOnce
	// NeverAdopt refuses adoptions in a device that has the old DKEK.
	NeverAdopt
)

// Blob is a key as it is wrapped under one DKEK.
type Blob uint8

const (
	NoBlob Blob = iota
	GoodBlob
	BadBlob
)

// RekeyStage says which sharing is in force.
type RekeyStage uint8

const (
	OldInForce RekeyStage = iota
	NewInForce            // and the old shares are kept
	OldRetired
)

// The DKEKs, and what a device has besides.
const (
	oldDKEK = iota
	newDKEK
	blank
)

// The keys.
const (
	oldKey         = iota // made before the rekey
	newKey                // made after a new DKEK was dealt
	quarantinedKey        // made before, and not in the log
	rekeyKeys
)

// RekeyLog is the replicated state.
type RekeyLog struct {
	Members Nodes
	Stage   RekeyStage
	Holders [2]Nodes // by DKEK
	Due     bool     // a rewrap
	Writer  Nodes    // of the open rewrap, once it has reported
	Blobs   [rekeyKeys][2]Blob
	Checked [rekeyKeys]bool // the new blob, since it was written
}

// RekeyState is the replicated state, the disks and the devices.
type RekeyState struct {
	RekeyLog
	Shares   [2]Nodes // by DKEK
	Devices  [3]uint8
	Aside    bool       // in A's device
	Seen     RekeyStage // proven
	Lost     Nodes
	Removals uint8

	Backup             RekeyLog
	BackedUp, Restored bool
}

// RekeyActionKind says what happens in a step.
type RekeyActionKind uint8

const (
	DealsNewDKEK RekeyActionKind = iota
	ResharesNewDKEK
	ResharesToOne
	Rewraps
	WritesBadBlobs
	ChecksBlobs
	RewrapFails
	Refills
	DropsOldBlobs
	RetiresOldDKEK
	ErasesOldShare
	MakesKey
	AdoptsKey
	DeviceDies
	NodeIsLost
	RemovesLost
	RemovesRunning
	MakesBackup
	RestoresBackup
)

// RekeyAction is a step of the model.
type RekeyAction struct {
	Kind RekeyActionKind
	Node Node
}

func (a RekeyAction) String() string {
	return fmt.Sprintf("%v: %s", a.Node, [...]string{
		DealsNewDKEK: "a new DKEK comes into force", ResharesNewDKEK: "the new DKEK is reshared",
		Rewraps: "writes new blobs and reports", WritesBadBlobs: "writes wrong blobs and reports",
		ChecksBlobs: "reports that the blobs are right", RewrapFails: "the rewrap fails",
		Refills: "its device gets the new DKEK", DropsOldBlobs: "the old blobs are dropped",
		RetiresOldDKEK: "the old DKEK is retired", ErasesOldShare: "erases its old share",
		MakesKey: "makes a key", AdoptsKey: "adopts a key", DeviceDies: "its device is blank",
		NodeIsLost: "is lost", RemovesLost: "is removed", RemovesRunning: "is removed although it runs",
		MakesBackup: "a backup is made", RestoresBackup: "the backup is restored",
		ResharesToOne: "the new DKEK is reshared to one node",
	}[a.Kind])
}

// Start returns a cluster with one key.
func (m *Rekey) Start() RekeyState {
	s := RekeyState{
		RekeyLog: RekeyLog{Members: First(3), Holders: [2]Nodes{First(3)}},
		Shares:   [2]Nodes{First(3)}, Aside: m.Adoptions,
	}
	s.Blobs[oldKey][oldDKEK] = GoodBlob
	return s
}

func (m *Rekey) has(f Fault) bool { return m.Fault&f != 0 }

func (s *RekeyState) live() Nodes { return s.Members &^ s.Lost }

// hasThreshold reports whether these nodes have enough shares of a DKEK.
func (s *RekeyState) hasThreshold(dkek int, among Nodes) bool {
	return s.Holders[dkek] != 0 && 2*(among&s.Holders[dkek]&s.Shares[dkek]).Len() > s.Holders[dkek].Len()
}

// anyKey reports whether a key has these blobs.
func (s *RekeyLog) anyKey(is func(old, new Blob) bool) bool {
	for _, b := range s.Blobs {
		if is(b[oldDKEK], b[newDKEK]) {
			return true
		}
	}
	return false
}

func hasOld(old, _ Blob) bool    { return old != NoBlob }
func hasBad(_, new Blob) bool    { return new == BadBlob }
func onlyOld(old, new Blob) bool { return old != NoBlob && new == NoBlob }

type addRekeyStep = func(may bool, kind RekeyActionKind, n Node, change func(*RekeyState))

// Next returns all that can happen in a state.
func (m *Rekey) Next(s RekeyState) (steps []Step[RekeyState, RekeyAction]) {
	add := func(may bool, kind RekeyActionKind, n Node, change func(*RekeyState)) {
		if after := s; may {
			if change(&after); after != s {
				steps = append(steps, Step[RekeyState, RekeyAction]{RekeyAction{kind, n}, after})
			}
		}
	}
	for n := range s.live().All() {
		self := NodesOf(n)
		add(s.Seen == OldRetired || s.Seen == NewInForce && m.has(EraseAtDeal), ErasesOldShare, n,
			func(s *RekeyState) { s.Shares[oldDKEK] &^= self })
		add(s.Lost.Len() < m.Losses, NodeIsLost, n, func(s *RekeyState) { s.Lost |= self })
		add(m.Losses > 0, DeviceDies, n, func(s *RekeyState) { s.Devices[n], s.Aside = blank, s.Aside && n != 0 })
	}
	m.restore(&s, add)
	if 2*s.live().Len() > s.Members.Len() {
		m.deal(&s, add)
		m.rewrap(&s, add)
		m.addDeviceSteps(&s, add)
		m.remove(&s, add)
	}
	return steps
}

// deal adds the reshares: the first step, the last one, and ordinary ones between them.
func (m *Rekey) deal(s *RekeyState, add addRekeyStep) {
	live := s.live()
	toAll := func(stage RekeyStage) func(*RekeyState) {
		return func(s *RekeyState) {
			s.Due = s.Due || s.Stage == OldInForce
			s.Stage, s.Seen, s.Holders[newDKEK], s.Shares[newDKEK], s.Writer = stage, stage, live, live, 0
		}
	}
	add(s.Seen == OldInForce && live.Contains(s.Holders[oldDKEK]), DealsNewDKEK, 0, toAll(NewInForce))
	reshares := s.Stage == NewInForce && s.hasThreshold(newDKEK, live)
	add(reshares, ResharesNewDKEK, 0, toAll(NewInForce))
	add(reshares && m.Removals > 0, ResharesToOne, 0, func(s *RekeyState) {
		s.Holders[newDKEK], s.Shares[newDKEK], s.Writer = live.lowest(1), live.lowest(1), 0
	})
	tried := !s.anyKey(hasBad) || live&^m.Liars == 0 || m.has(RetireUntried)
	add(reshares && !s.Due && !s.anyKey(hasOld) && live.Contains(s.Members&s.Holders[oldDKEK]) && tried,
		RetiresOldDKEK, 0, toAll(OldRetired))
}

// rewrap adds what a writer and a checker can do, and the dropping of the old blobs.
func (m *Rekey) rewrap(s *RekeyState, add addRekeyStep) {
	gathers := s.Due && s.hasThreshold(oldDKEK, s.live()) && s.hasThreshold(newDKEK, s.live())
	for n := range s.live().All() {
		self := NodesOf(n)
		write := func(blob Blob) func(*RekeyState) {
			return func(s *RekeyState) {
				for k := range s.Blobs {
					if b := &s.Blobs[k]; b[oldDKEK] != NoBlob && b[newDKEK] != blob &&
						(b[newDKEK] == NoBlob || !m.has(WriteOnce)) {
						b[newDKEK], s.Checked[k] = blob, false
					}
				}
				if s.Writer = self; m.has(DropUnchecked) {
					s.Writer, s.Due = 0, false
				}
			}
		}
		add(gathers && s.Writer == 0, Rewraps, n, write(GoodBlob))
		add(gathers && s.Writer == 0 && m.Liars.Has(n), WritesBadBlobs, n, write(BadBlob))
		accepts := !s.anyKey(onlyOld) &&
			(m.Liars.Has(n) || !s.anyKey(func(old, new Blob) bool { return old != NoBlob && new == BadBlob }))
		add(gathers && s.Writer&^self != 0 && accepts, ChecksBlobs, n, func(s *RekeyState) {
			s.Due, s.Writer, s.Checked = false, 0, [rekeyKeys]bool{true, true, true}
		})
	}
	add(true, RewrapFails, 0, func(s *RekeyState) { s.Writer = 0 }) // by a restart, the checker or the expiry
	refilled := s.Stage != OldInForce && !s.Due && s.hasThreshold(newDKEK, s.live())
	for n := range s.Members.All() {
		refilled = refilled && s.Devices[n] != oldDKEK
	}
	add(refilled, DropsOldBlobs, 0, func(s *RekeyState) {
		for k := range s.Blobs {
			s.Blobs[k][oldDKEK] = NoBlob
		}
	})
}

// addDeviceSteps adds what happens in devices.
func (m *Rekey) addDeviceSteps(s *RekeyState, add addRekeyStep) {
	inForce := uint8(min(s.Stage, NewInForce))
	for n := range s.live().All() {
		has := s.Devices[n]
		add(s.Stage != OldInForce && s.hasThreshold(newDKEK, s.live()) &&
			(has == blank || !s.Due && !(n == 0 && s.Aside)), Refills, n,
			func(s *RekeyState) { s.Devices[n] = newDKEK })
		add(s.Seen != OldInForce && s.Blobs[newKey] == [2]Blob{} &&
			(has == inForce || has == oldDKEK && m.has(MakeInOldDevice)), MakesKey, n,
			func(s *RekeyState) { s.Blobs[newKey][has] = GoodBlob })
	}
	adopts := s.Stage == OldInForce || s.Stage == NewInForce && s.hasThreshold(oldDKEK, s.Members) && !m.has(NeverAdopt)
	add(s.Aside && s.live().Has(0) && adopts, AdoptsKey, 0, func(s *RekeyState) {
		s.Aside, s.Blobs[quarantinedKey][oldDKEK], s.Checked[quarantinedKey] = false, GoodBlob, false
		s.Due = s.Due || s.Stage != OldInForce && !m.has(AdoptUnchecked)
	})
}

// remove adds the removal of members. Enough holders that run must remain, while a rewrap is due of both DKEKs.
func (m *Rekey) remove(s *RekeyState, add addRekeyStep) {
	for n := range s.Members.All() {
		rest := s.live() &^ NodesOf(n)
		may := (s.Stage == OldInForce || s.hasThreshold(newDKEK, rest)) &&
			(s.Stage != OldInForce && (!s.Due || m.has(RemoveWhileDue)) || s.hasThreshold(oldDKEK, rest))
		leave := func(s *RekeyState) { s.Members, s.Writer = s.Members&^NodesOf(n), 0 }
		add(may && s.Lost.Has(n), RemovesLost, n, leave)
		add(may && !s.Lost.Has(n) && int(s.Removals) < m.Removals, RemovesRunning, n,
			func(s *RekeyState) { leave(s); s.Removals++ })
	}
}

// restore adds a backup, and its restore by the members that run. The newest sharing goes on.
func (m *Rekey) restore(s *RekeyState, add addRekeyStep) {
	add(m.Backups && !s.BackedUp, MakesBackup, 0, func(s *RekeyState) { s.Backup, s.BackedUp = s.RekeyLog, true })
	needsOld := s.Backup.Stage == OldInForce || s.Backup.Due
	add(s.BackedUp && !s.Restored && (s.Seen != OldRetired || !needsOld || m.has(RestoreRetired)), RestoresBackup, 0,
		func(s *RekeyState) {
			now := s.RekeyLog
			s.RekeyLog, s.Backup, s.Restored = s.Backup, RekeyLog{}, true
			s.Members, s.Writer = now.Members&^s.Lost, 0
			if !m.has(RestoreUndoes) {
				s.Stage, s.Holders, s.Due = s.Seen, now.Holders, needsOld && s.Seen != OldInForce
			}
		})
}

// The properties of this model. [Progress] is that approved steps lead to the retire.
const (
	KeysSurvive Property = "durability: each key has a good blob under a DKEK with enough shares, unless machines were lost"
	ErasedLast  Property = "erasure: no old share goes without a retire, and no old blob without a check of the new one"
	NewKeysNew  Property = "secrecy: no key that was made after a new DKEK was dealt has a blob under the old one"
)

// keysRecoverable reports whether every key can be recovered. If two nodes are malicious, that may require the
// backup from before the rekey.
func (m *Rekey) keysRecoverable(s *RekeyState) bool {
	return !s.anyKey(func(old, new Blob) bool {
		byOld := (old == GoodBlob || new == BadBlob && m.Liars.Len() > 1) && s.hasThreshold(oldDKEK, s.live())
		return (old != NoBlob || new != NoBlob) && !byOld && !(new == GoodBlob && s.hasThreshold(newDKEK, s.live()))
	})
}

// Broken names the properties that a step violates.
func (m *Rekey) Broken(before RekeyState, step Step[RekeyState, RekeyAction]) []Property {
	after, kind := &step.After, step.Action.Kind
	var broken violations
	// The plan of a restore warns if too few old shares are left. An adopted key had only one copy before.
	warned := (kind == RestoresBackup || kind == AdoptsKey) && !before.hasThreshold(oldDKEK, before.live())
	// In this case the status shows the warning, because machines were lost.
	warned = warned || kind == MakesKey && !before.hasThreshold(newDKEK, before.live())
	broken.addUnless(m.keysRecoverable(after) || !m.keysRecoverable(&before) || kind == NodeIsLost || warned,
		KeysSurvive)
	broken.addUnless(kind != ErasesOldShare || before.Seen == OldRetired, ErasedLast)
	for k, b := range before.Blobs {
		broken.addUnless(kind != DropsOldBlobs || b[oldDKEK] == NoBlob || b[newDKEK] != NoBlob && before.Checked[k],
			ErasedLast)
	}
	broken.addUnless(after.Blobs[newKey][oldDKEK] == NoBlob, NewKeysNew)
	return broken
}

// Waits reports whether a rekey is under way that has enough holders of both DKEKs, and two honest nodes.
func (m *Rekey) Waits(s RekeyState) bool {
	live := s.live()
	return s.Stage == NewInForce && s.hasThreshold(oldDKEK, live) && s.hasThreshold(newDKEK, live) &&
		(live&^m.Liars).Len() >= 2
}

// Unaided reports whether a step is one that operators approve, or that honest software does.
func (m *Rekey) Unaided(a RekeyAction) bool {
	switch a.Kind {
	case WritesBadBlobs, DeviceDies, NodeIsLost, RemovesRunning, RestoresBackup:
		return false
	}
	return true
}
