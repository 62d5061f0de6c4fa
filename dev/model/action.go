package model

import "fmt"

// ActionKind says what happens in a step.
type ActionKind uint8

const (
	// Commands in the log.
	Opens ActionKind = iota
	Approves
	RecordsDealing
	ReleasesDealing
	Acknowledges
	ReleasesShares
	Reports
	Closes
	Removes
	Recovers
	RotatesKey
	Restores
	// Files.
	BacksUp
	WritesShare
	WritesProof
	IsDamaged
	SavesReport
	ErasesShare
	// In memory.
	Gathers
	// Machines.
	Restarts
	GoesAway
	ComesBack
	IsLost
)

// Outcome says how a ceremony ends, as fsm.Outcome does.
type Outcome uint8

const (
	Success Outcome = iota
	Unproven
	LostKey // a node has lost what it had only in memory
	Denied  // or failed
	Expired
	Void
)

func (o Outcome) String() string {
	return [...]string{"success", "unproven", "lost", "denied", "expired", "void"}[o]
}

// Action is a step of the ceremonies' model.
type Action struct {
	Kind     ActionKind
	Ceremony CeremonyKind // of which it is a part, or None
	Node     Node         // the node that acts, is acted on, or gets what is released
	Sharing  uint8
	Outcome  Outcome // of Closes
	// Holders is, for Opens, the nodes that will receive shares, prove them or be provisioned. For Recovers and
	// Restores, it is the nodes that continue.
	Holders   Nodes
	FromFiles bool  // people type in the shares that are dealt
	Cites     bool  // a reshare follows a provision, and uses its approvals
	Successor Nodes // the holders of the reshare that will follow a provision
}

// with returns the action with another kind and node.
func (a Action) with(kind ActionKind, n Node) Action {
	a.Kind, a.Node = kind, n
	return a
}

// Observable reports whether the step can be seen outside a node's memory: in the log,
// in its data folder, or as the end of its process.
func (a Action) Observable() bool { return a.Kind != Gathers }

func (a Action) String() string {
	n, of := a.Node, fmt.Sprintf("sharing %d", a.Sharing)
	switch a.Kind {
	case Opens:
		text := fmt.Sprintf("%v opens a %v of %s to %v", n, a.Ceremony, of, a.Holders)
		if a.FromFiles {
			text += ", from files"
		}
		if a.Cites {
			text += ", which follows a provision"
		}
		if a.Successor != 0 {
			text += fmt.Sprintf(", with a reshare to %v to follow", a.Successor)
		}
		return text
	case Approves:
		return fmt.Sprintf("operators approve the %v of %s", a.Ceremony, of)
	case RecordsDealing:
		return fmt.Sprintf("%v deals %s: its dealing is recorded", n, of)
	case ReleasesDealing:
		return fmt.Sprintf("the dealers release to %v what they dealt of %s", n, of)
	case Acknowledges:
		return fmt.Sprintf("%v acknowledges its share of %s", n, of)
	case ReleasesShares:
		return fmt.Sprintf("holders release their shares of %s to %v, for the %v", of, n, a.Ceremony)
	case Reports:
		return fmt.Sprintf("%v reports that its device has the DKEK by %s, for the %v", n, of, a.Ceremony)
	case Closes:
		if a.Outcome == LostKey {
			return fmt.Sprintf("the %v of %s ends: %v has lost what it had only in memory", a.Ceremony, of, n)
		}
		return fmt.Sprintf("the %v of %s ends: %v", a.Ceremony, of, a.Outcome)
	case Removes:
		return fmt.Sprintf("%v is removed from the cluster", n)
	case Recovers:
		return fmt.Sprintf("the cluster recovers with %v", a.Holders)
	case RotatesKey:
		return fmt.Sprintf("%v changes its key", n)
	case BacksUp:
		return "a backup is made"
	case Restores:
		return fmt.Sprintf("the backup is restored by %v on %v's plan: %s is in force", a.Holders, n, of)
	case WritesProof:
		return fmt.Sprintf("%v checks the proof of %s, and keeps it", n, of)
	case IsDamaged:
		return fmt.Sprintf("%v's file with its share of %s is damaged", n, of)
	case WritesShare:
		return fmt.Sprintf("%v writes its share of %s", n, of)
	case SavesReport:
		return fmt.Sprintf("%v writes down that it reports on %s", n, of)
	case ErasesShare:
		return fmt.Sprintf("%v erases its share of %s", n, of)
	case Gathers:
		return fmt.Sprintf("%v has gathered a quorum's shares of %s", n, of)
	case Restarts:
		return fmt.Sprintf("%v restarts", n)
	case GoesAway:
		return fmt.Sprintf("%v is away for a while", n)
	case ComesBack:
		return fmt.Sprintf("%v is back", n)
	case IsLost:
		return fmt.Sprintf("%v is lost permanently, with its disk", n)
	}
	return fmt.Sprintf("action %d", a.Kind)
}
