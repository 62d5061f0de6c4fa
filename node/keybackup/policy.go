package keybackup

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// send makes an import. If that is refused, and the key wants more copies than devices can hold it, it asks for fewer.
func (im *importer) send(ctx context.Context, q api.KeyImportRequest, blobKind string) (now api.Key, err error) {
	err = im.call(ctx, api.KeyImport, q, &now)
	able := 0
	for _, d := range im.status.Devices {
		if slices.Contains(d.Types, q.Type) && slices.Contains(d.BlobKinds, blobKind) {
			able++
		}
	}
	if errors.Is(err, &api.Error{Code: api.CodeWrongState}) && 0 < able && able < q.Copies {
		q.Copies = able
		err = im.call(ctx, api.KeyImport, q, &now)
	}
	return now, err
}

// policy notes that a key has fewer copies than in the backup, or names clients that the cluster lacks. Its list of
// clients is never shortened: an empty one would let every client use the key.
func (im *importer) policy(ctx context.Context, key *fsm.Key, here api.Key) error {
	if here.Copies < key.Policy.Copies {
		im.note(key.Name, 0, "it had %d copies, and has %d here: once there are enough devices, run nodectl key set %s --copies %d",
			key.Policy.Copies, here.Copies, key.Name, key.Policy.Copies)
	}
	if len(here.Clients) == 0 {
		return nil
	}
	if err := im.listCallers(ctx); err != nil {
		return err
	}
	var lacking []string
	for _, fingerprint := range key.Policy.Clients {
		name := fingerprint.String()
		if im.callers[name] || !slices.Contains(here.Clients, name) {
			continue
		}
		if c, ok := im.view.Client(fingerprint); ok {
			name = c.Name + " (" + name + ")"
		} else {
			name += " (no client in the backup either: it may have been removed after a theft)"
		}
		lacking = append(lacking, name)
	}
	if len(lacking) > 0 {
		im.note(key.Name, 0, "only the clients that it names can use it, and this cluster lacks %s: "+
			"add them with the same public keys, or name others with nodectl key set", strings.Join(lacking, ", "))
	}
	return nil
}

// listCallers fills im.callers at its first call.
func (im *importer) listCallers(ctx context.Context) error {
	if im.callers != nil {
		return nil
	}
	var clients api.Clients
	if err := im.call(ctx, api.ClientList, nil, &clients); err != nil {
		return err
	}
	var set api.OperatorSet
	if err := im.call(ctx, api.OperatorList, nil, &set); err != nil {
		return err
	}
	im.callers = map[string]bool{}
	for _, c := range clients.Clients {
		im.callers[c.Fingerprint] = true
	}
	for _, o := range set.Operators {
		im.callers[o.Fingerprint] = true
	}
	for _, m := range im.status.Members {
		im.callers[m.Fingerprint] = true
	}
	return nil
}
