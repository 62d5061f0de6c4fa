package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// openDKEKImport opens a ceremony that imports an existing DKEK (device key encryption key) from share files. Each
// file contains one share, and the XOR of all shares is the DKEK. q.At specifies how many files will be entered at
// which members. After the approval, each of those members receives its shares through [enterShares].
func openDKEKImport(ctx context.Context, r *request, q *api.ImportDKEKRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.Threshold = q.Threshold
	var kcv dkek.KCV // the DKEK's key check value; OpenDKEKImport explains why it must not be zero
	if q.KCV != "" {
		if kcv, err = dkek.ParseKCV(q.KCV); err != nil {
			return api.Ceremony{}, local.Malformed("kcv: %v", err)
		}
	}
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	parts, err := r.resolveImportParts(q.At)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.openedResponse(r.server.ceremonies.OpenDKEKImport(ctx, parts, kcv, options))
}

// resolveImportParts looks up the members at which the share files will be entered.
func (r *request) resolveImportParts(at []api.ImportPart) ([]ceremony.ImportPart, error) {
	var parts []ceremony.ImportPart
	for _, part := range at {
		m, err := findMember(r.view, part.Node)
		if err != nil {
			return nil, err
		}
		parts = append(parts, ceremony.ImportPart{Node: m.ID, Files: part.Files})
	}
	return parts, nil
}

// enterShares passes DKEK shares to the ceremony that is waiting for them. The request has a single
// secret, which is the concatenation of the shares.
func enterShares(ctx context.Context, r *request, secrets []*secret.Bytes) (api.Ceremony, error) {
	var shares []*dkek.Secret
	defer func() {
		for _, s := range shares {
			s.Wipe()
		}
	}()

	validLength := true
	secrets[0].With(func(concatenated []byte) {
		validLength = len(concatenated) > 0 && len(concatenated)%dkek.Size == 0
		if !validLength {
			return
		}
		for offset := 0; offset < len(concatenated); offset += dkek.Size {
			share := secret.New(dkek.Size)
			share.With(func(dst []byte) { copy(dst, concatenated[offset:]) })
			shares = append(shares, share)
		}
	})
	if !validLength {
		return api.Ceremony{}, local.Malformed(
			"malformed request: the request must contain DKEK shares of %d bytes each", dkek.Size)
	}

	id, err := r.server.ceremonies.EnterShares(ctx, shares)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.ceremonyResponse(id)
}
