package httpapi

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func recordSigned(ctx context.Context, r *request, q *api.KeySignedRequest) (api.KeySignedResponse, error) {
	recorded, err := r.server.keys.RecordSigned(ctx, r.asCaller(), r.id, q)
	return api.KeySignedResponse{Recorded: recorded}, err
}

func listIssued(ctx context.Context, r *request, q *api.CAQuery) (api.IssuedCertificates, error) {
	key, _, err := r.lookupKey(ctx, q.Key)
	if err != nil {
		return api.IssuedCertificates{}, err
	}
	page := api.IssuedCertificates{Certificates: []api.IssuedCertificate{}}
	var size pageSize
	for c := range r.view.IssuedCertificates(key.ID, q.Start) {
		revocation, isRevoked := r.view.Revocation(key.ID, c.Facts.Serial)
		record := api.IssuedCertificate{
			Serial:  words.Serial(c.Facts.Serial),
			Version: uint32(c.N), Subject: c.Facts.Subject, Names: c.Facts.Names,
			ExpiresAt: local.FromLogTime(c.Facts.NotAfter),
			Revoked:   isRevoked, OnHold: isRevoked && revocation.Entry.Hold,
		}
		if !size.tryAdd(record, api.MaxPageBytes) {
			page.Next = c.Facts.Serial
			break
		}
		page.Certificates = append(page.Certificates, record)
	}
	return page, nil
}

func listRevocations(ctx context.Context, r *request, q *api.CAQuery) (api.Revocations, error) {
	key, version, err := r.lookupKey(ctx, q.Key)
	if err != nil {
		return api.Revocations{}, err
	}
	if !r.fresh { // approvers would be asked to sign a CRL that may be outdated, and that cannot be recorded
		return api.Revocations{}, r.refreshErr
	}
	view := r.view
	page := api.Revocations{
		Known: view.KnowsRevocations(key, version), Revision: view.CA(key.ID).Revision, Entries: []api.Revocation{},
	}
	if newest := view.NewestCRL(key.ID); newest != nil {
		page.LastNumber, page.LastIssuedAt = newest.Header.Number, local.FromLogTime(newest.Header.ThisUpdate)
	}
	for c := range view.LastCRLs(key.ID) {
		if c.N == version.N {
			page.Extensions = c.Header.Extensions
		}
		if signer, ok := view.Version(key.ID, c.N); ok && signer.State == fsm.Enabled {
			page.Versions = append(page.Versions, uint32(c.N))
		}
	}
	var size pageSize
	for revocation := range view.Revocations(key.ID, q.Start) {
		entry := api.Revocation{Version: uint32(revocation.N), Entry: revocation.Entry.DER}
		if !size.tryAdd(entry, api.MaxPageBytes) {
			page.Next = revocation.Entry.Serial
			break
		}
		page.Entries = append(page.Entries, entry)
	}
	return page, nil
}

// crlWarning names the CAs whose last CRL has expired, or is in the last sixth of its validity period. It omits a
// version that is not enabled, or whose certificate has expired and did so before the CRL, because verifiers no longer
// need that CRL.
func crlWarning(w *warnings, view *fsm.View, now time.Time) {
	var due examples
	for c := range view.AllLastCRLs() {
		expires := c.Header.NextUpdate
		if now.UnixMilli() < expires-(expires-c.Header.ThisUpdate)/6 {
			continue
		}
		version, ok := view.Version(c.Key, c.N)
		certificate, isCertified := view.Certificate(c.Key, c.N)
		if !ok || version.State != fsm.Enabled || (isCertified && certificate.Expires < min(expires, now.UnixMilli())) {
			continue
		}
		due.add(func() string {
			key, _ := view.KeyByID(c.Key)
			return keys.FormatVersionRef(key.Name, uint32(c.N)) +
				" (" + local.FromLogTime(expires).Format(time.RFC3339) + ")"
		})
	}
	w.addIf(api.TopicKeyCertificate, due.count > 0, "%s: %s. Verifiers then refuse all certificates of that CA. %s",
		words.Count(due.count, "CRL expires soon or has expired", "CRLs expire soon or have expired"), due,
		hints.For(cause.CRLExpiring))
}
