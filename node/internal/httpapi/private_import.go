package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// openPrivateImport opens a ceremony that imports keys which were generated outside the cluster. The request
// only identifies the keys. The caller sends them afterwards, with [sendPrivateKeys].
func openPrivateImport(ctx context.Context, r *request, q *api.PrivateImportRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	req := keys.PrivateImportRequest{Name: q.Name, Type: hsm.KeyType(q.Type), RequestID: r.id}
	if req.KeySettings, err = parseKeySettings(q.KeySettings); err != nil {
		return api.Ceremony{}, err
	}
	for _, k := range q.Keys {
		key := fsm.ImportedKey{Version: uint64(k.Version)}
		if !local.DecodeID(key.Source[:], k.Source) {
			return api.Ceremony{}, local.Malformed("malformed request: source must be 64 hexadecimal digits")
		}
		req.Keys = append(req.Keys, key)
	}
	if q.Node != "" {
		if err := r.refreshView(ctx); err != nil {
			return api.Ceremony{}, err
		}
		m, err := findMember(r.view, q.Node)
		if err != nil {
			return api.Ceremony{}, err
		}
		req.Recipient = m.ID
	}

	recipient, terms, err := r.server.keys.PlanPrivateImport(ctx, r.asCaller(), req)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.openedResponse(r.server.ceremonies.OpenKeyImport(ctx, recipient, terms, options))
}

// sendPrivateKeys delivers the encrypted keys of an import ceremony to the member that will import them.
func sendPrivateKeys(ctx context.Context, r *request, q *api.PrivateKeysRequest) (api.Ceremony, error) {
	id, err := parseCeremonyID(q.Ceremony)
	if err != nil {
		return api.Ceremony{}, err
	}
	if _, err := r.node.Membership(); err != nil {
		return api.Ceremony{}, err
	}
	if err := r.server.ceremonies.SendImportKeys(ctx, id, q.Sealed); err != nil {
		return api.Ceremony{}, err
	}
	return r.ceremonyResponse(id)
}
