package ceremonycmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// explainKeyPolicy shows how the clients and the copies of a key would change.
func explainKeyPolicy(ctx context.Context, s *cli.Session, w io.Writer, change *fsm.KeyPolicyChange) {
	before, after := change.Before, change.After
	cli.Row(w, "key", change.Name)
	if before.Copies != after.Copies {
		cli.Row(w, "copies", fmt.Sprintf("%s from then on, now %s", copiesText(after), copiesText(before)))
	}
	switch {
	case slices.Equal(before.Clients, after.Clients):
		return
	case len(after.Clients) == 0:
		cli.Row(w, "who may use it", "EVERY OPERATOR, EVERY NODE AND EVERY CLIENT WITH THE RIGHT; now only its named clients")
		return
	case len(before.Clients) == 0:
		cli.Row(w, "who may use it", "only these; now everybody with the right")
	default:
		cli.Row(w, "who may use it", "only its named clients")
	}
	for _, client := range after.Clients {
		if who := CallerOf(ctx, s, client.String()); slices.Contains(before.Clients, client) {
			cli.Row(w, "  stays", who)
		} else {
			cli.Row(w, "  ADDED", who.String()+"  compare the fingerprint with its owner")
		}
	}
	for _, client := range before.Clients {
		if !slices.Contains(after.Clients, client) {
			cli.Row(w, "  removed", CallerOf(ctx, s, client.String()))
		}
	}
}

func copiesText(p fsm.KeyPolicy) string {
	if p.Copies == 0 {
		return "as the cluster's policy says"
	}
	return strconv.Itoa(p.Copies)
}

// keysInWarning is how many keys a warning names.
const keysInWarning = 5

// KeysNaming returns warnings about the keys that name a client, operator or node which is removed, by the
// node's word. A node of an earlier release cannot list them.
func KeysNaming(ctx context.Context, s *cli.Session, name, fingerprint string) (warnings []string) {
	if fingerprint == "" {
		return nil
	}
	var page api.Keys
	if _, err := s.Do(ctx, api.KeyList, api.KeyListQuery{Client: fingerprint, Limit: api.MaxPage}, &page); err != nil {
		return nil
	}
	var locked, shared []string
	for _, key := range page.Keys {
		remains := func(client string) bool { return client != fingerprint && !slices.Contains(key.AbsentClients, client) }
		switch {
		case !slices.Contains(key.Clients, fingerprint), !slices.ContainsFunc(key.Versions, IsKept):
		case slices.ContainsFunc(key.Clients, remains):
			shared = append(shared, key.Name)
		default:
			locked = append(locked, key.Name)
		}
	}
	first := func(keys []string) string { return strings.Join(keys[:min(len(keys), keysInWarning)], ", ") }
	if locked != nil {
		warnings = append(warnings, fmt.Sprintf("without %s nobody can use key %s, until operators name another client: "+
			"nodectl key set NAME --client CLIENT", name, first(locked)))
	}
	if shared != nil {
		warnings = append(warnings, fmt.Sprintf("%s is still a named client of key %s: nodectl key set NAME --remove-client %s",
			name, first(shared), fingerprint))
	}
	if page.Next != "" || max(len(locked), len(shared)) > keysInWarning {
		warnings = append(warnings, fmt.Sprintf("more keys name %s: nodectl key list --client %s", name, fingerprint))
	}
	return warnings
}

// keysOfLeaving is KeysNaming for the present operators who are not among these.
func keysOfLeaving(ctx context.Context, s *cli.Session, staying []fsm.Operator) (warnings []string) {
	set, err := PinnedOperators(ctx, s)
	if err != nil {
		return nil
	}
	for _, o := range set.Operators {
		if _, stays := (fsm.OperatorSet{Operators: staying}).Find(o.Fingerprint()); !stays {
			warnings = append(warnings, KeysNaming(ctx, s, o.Name, o.Fingerprint().String())...)
		}
	}
	return warnings
}

// IsKept reports whether a version is neither destroyed nor waits for that.
func IsKept(v api.KeyVersion) bool {
	return v.State == api.VersionEnabled || v.State == api.VersionDisabled
}
