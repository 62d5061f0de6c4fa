package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// openExport opens a ceremony that exports the DKEK as share files, one from each participating holder.
func openExport(ctx context.Context, r *request, q *api.ExportDKEKRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	for _, text := range q.Holders {
		id, err := r.findHolder(text)
		if err != nil {
			return api.Ceremony{}, err
		}
		options.Holders = append(options.Holders, id)
	}
	return r.openedResponse(r.server.ceremonies.OpenDKEKExport(ctx, options))
}

// exportShare returns this node's share file for the open export, encrypted under the key in secrets[0].
func exportShare(ctx context.Context, r *request, secrets []*secret.Bytes) (api.ShareFile, error) {
	id, file, err := r.server.ceremonies.ExportShare(ctx, r.asCaller(), secrets[0])
	if err != nil {
		return api.ShareFile{}, err
	}
	return api.ShareFile{Ceremony: id.String(), File: file}, nil
}

// recordShareWritten records that the caller has saved a share file of an export or an escrow.
func recordShareWritten(ctx context.Context, r *request, q *api.WrittenRequest) (api.Ceremony, error) {
	id, err := parseCeremonyID(q.Ceremony)
	if err != nil {
		return api.Ceremony{}, err
	}
	if len(q.SHA256) != len(dkek.Hash{}) {
		return api.Ceremony{}, local.Malformed("sha256: want 32 bytes")
	}
	if err := r.server.ceremonies.RecordFileWritten(ctx, id, q.Person, dkek.Hash(q.SHA256)); err != nil {
		return api.Ceremony{}, err
	}
	return r.ceremonyResponse(id)
}

func parseCeremonyID(text string) (id fsm.CeremonyID, err error) {
	if !local.DecodeID(id[:], text) {
		return id, local.Malformed("invalid ceremony ID %.64q: must be 32 hexadecimal digits", text)
	}
	return id, nil
}
