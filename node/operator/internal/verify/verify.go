// Package verify compares the bytes that a node wants signed with the pins and with a request, and has the conditions
// for erasing a device. It sends no request. The verbs and the gate both use it.
package verify

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// AgainstClusterFile returns an error unless an Open is of the ceremony with this ID, of the pinned cluster and operator
// set, and names nodes only with the keys that the cluster file has for them.
func AgainstClusterFile(pins *trust.Store, set fsm.OperatorSet, id string, o *fsm.CeremonyRequest) error {
	switch {
	case o.Ceremony.String() != id:
		return fmt.Errorf("the bytes to sign are of ceremony %s, not %.40s", o.Ceremony, id)
	case o.Cluster != set.Cluster:
		return fmt.Errorf("the bytes to sign are of cluster %s, not yours", o.Cluster)
	case o.Govern != set.Ref():
		return fmt.Errorf("it was opened under operator set %d, which is not the set %d that you have pinned",
			o.Govern.Number, set.Number)
	}
	nodes := wire.HoldersOf(o)
	if len(o.Files) > 0 {
		nodes = append(nodes, o.Plan.Dealers...)
	}
	if o.Escrow != nil {
		nodes = append(nodes, o.Escrow.Plan.Dealers...)
	}
	for _, node := range nodes {
		if err := pins.CheckHolder(node); err != nil {
			return err
		}
	}
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return err
	}
	for _, r := range recipients {
		if err := pins.CheckHolder(r.Node); err != nil {
			return err
		}
	}
	if o.Escrow != nil {
		for _, p := range o.Escrow.Whose() {
			if err := escrow.CheckRecipient(p); err != nil {
				return err
			}
		}
	}
	return nil
}

// CeremonyNotEnded returns an error if a ceremony is done or has failed.
func CeremonyNotEnded(c api.Ceremony) error {
	if wire.HasEnded(c) {
		return hints.With("nodectl ceremony list has those that are open",
			fmt.Errorf("ceremony %s has ended: %s", c.ID, describe.State(c)))
	}
	return nil
}

// Equal returns an error if a value of an open ceremony is not the one that is wanted.
func Equal[T comparable](what string, got, want T) error {
	if got != want {
		return fmt.Errorf("its %s is %v, not %v", what, got, want)
	}
	return nil
}

// ExpiryError means that a ceremony expires at another time than was asked for. Some clock is wrong, or a
// node lies about the time.
type ExpiryError struct {
	message string
	excess  time.Duration // how much longer it lasts than was asked for
}

func (e *ExpiryError) Error() string { return e.message }

// NotExpired returns an error if the ceremony has expired by this machine's clock.
func NotExpired(o *fsm.CeremonyRequest, skew time.Duration) error {
	if late := time.Since(time.UnixMilli(o.Expires)); late > skew {
		return &ExpiryError{message: fmt.Sprintf("it expired at %s, %s ago by this machine's clock",
			words.Time(time.UnixMilli(o.Expires)), words.Duration(late.Round(time.Second)))}
	}
	return nil
}

// Expiry checks that a ceremony expires when it should, because an approval is valid for as long.
func Expiry(o *fsm.CeremonyRequest, lifetime, skew time.Duration) error {
	left := time.Until(time.UnixMilli(o.Expires))
	if left > lifetime+skew {
		text := fmt.Sprintf("the node made it expire at %s, in %s by this machine's clock, and %s was asked for",
			words.Time(time.UnixMilli(o.Expires)), words.Duration(left.Round(time.Second)), words.Duration(lifetime))
		return &ExpiryError{excess: left - lifetime, message: text}
	}
	return NotExpired(o, skew)
}

// Hint returns the hint for the error.
func (e *ExpiryError) Hint() string {
	hint := "set the clock that is wrong, find out why its time synchronisation does not (timedatectl), and try again"
	if e.excess > 0 && e.excess < fsm.MaxCeremonyTTL {
		accept := (e.excess + time.Minute).Truncate(time.Minute) + time.Minute // rounded up, with a minute to spare
		hint += fmt.Sprintf("; the log's time never goes back: "+
			"until the clocks have reached it, --clocks-apart %s accepts that a ceremony is open for that much longer",
			api.FormatSeconds(int64(accept/time.Second)))
	}
	return hint
}
