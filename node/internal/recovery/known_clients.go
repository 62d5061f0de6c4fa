package recovery

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/knownclients"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// knownClientsFile is the name of the file that holds a [knownclients.Record], as JSON. It is neither sealed nor
// signed, because a restore uses it only to take access away.
const knownClientsFile = "known-clients"

// readKnownClients reads [knownClientsFile]. If the file is missing or unreadable, it returns an empty
// record together with the error.
func readKnownClients(n *local.Node) (*knownclients.Record, error) {
	var known knownclients.Record
	content, err := n.Files().Read(knownClientsFile)
	if err != nil {
		return &knownclients.Record{}, fmt.Errorf("the file %q cannot be read: %w", knownClientsFile, err)
	}
	if err := json.Unmarshal(content, &known); err != nil {
		return &knownclients.Record{}, fmt.Errorf("the file %q cannot be read: %w", knownClientsFile, err)
	}
	return &known, nil
}

// writeKnownClients stores known in [knownClientsFile].
func writeKnownClients(n *local.Node, known *knownclients.Record) error {
	content, err := json.Marshal(known)
	if err != nil {
		return err
	}
	return n.Files().Write(knownClientsFile, content)
}

// trackClients starts a goroutine that keeps [knownClientsFile] up to date until the node closes.
//
// The file is rewritten even if the clients appear unchanged. A client may have been added and removed
// between two updates, and a backup from that interval would contain it. Its removal can be detected only
// if the record has a later index than that backup.
func trackClients(n *local.Node, membership *local.Membership) {
	known, err := readKnownClients(n)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.Logger().Warn("cannot read the saved list of clients (used when restoring a backup); recreating it. "+
			hints.For(cause.KnownClientsLost),
			"reason", err)
	}

	changed := membership.State.Watch(fsm.TableClients, fsm.TableCluster)
	n.Go(func(ctx context.Context) {
		var retry <-chan time.Time // nil unless the last write failed
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-retry:
			}
			view := n.View()
			if view.Incarnation() == 0 || known.NewerThan(view) {
				continue // the state is empty or older than the record, as while the log is being replayed
			}

			alreadyFailing := retry != nil
			retry = nil
			known = known.UpdatedFrom(view)
			if err := writeKnownClients(n, known); err != nil {
				retry = time.After(recordRetryInterval)
				if !alreadyFailing { // log only the first of a series of failures
					n.Logger().Error("failed to save the list of clients (used when restoring a backup), will retry",
						"reason", err)
				}
			}
		}
	})
}
