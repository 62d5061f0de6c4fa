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

func showCertificate(ctx context.Context, r *request, q *api.KeyQuery) (api.Certificate, error) {
	key, version, err := r.lookupKey(ctx, q.Key)
	if err != nil {
		return api.Certificate{}, err
	}
	chain, err := keys.CertificateChain(r.view, key, version.N)
	if err != nil {
		return api.Certificate{}, &api.Error{Code: api.CodeNotFound, Message: api.Plain(err.Error()),
			Hint: hints.For(cause.NoCertificate)}
	}
	return api.Certificate{Key: key.Name, Version: uint32(version.N), Chain: chain}, nil
}

func setCertificate(ctx context.Context, r *request, q *api.KeyCertificateRequest) (api.Key, error) {
	if q.Chain == nil {
		return api.Key{}, local.Malformed("chain is required: pass the certificates, or an empty list to remove them")
	}
	err := r.server.keys.SetCertificate(ctx, r.asCaller(), r.id, q.Key, q.Chain)
	return r.keyResponse(q.Key, err)
}

func certificateToWire(view *fsm.View, key *fsm.Key, number uint64) *api.CertificateSummary {
	c, ok := view.Certificate(key.ID, number)
	if !ok {
		return nil
	}
	return &api.CertificateSummary{Digest: c.Digest().String(), ExpiresAt: local.FromLogTime(c.Expires)}
}

// certificateWarnings warns of key certificates that have expired or will expire soon, and stores their
// numbers in counts.
func certificateWarnings(w *warnings, view *fsm.View, now time.Time, counts *api.KeyCounts) {
	var expired, expiring examples // each counts its certificates, and prints as the names of the first few
	for c := range view.Expiring(now.UnixMilli()) {
		group := &expiring
		if c.Expires < now.UnixMilli() {
			group = &expired
		}
		group.add(func() string {
			key, _ := view.KeyByID(c.Key)
			return keys.FormatVersionRef(key.Name, uint32(c.N)) +
				" (" + local.FromLogTime(c.Expires).Format(time.RFC3339) + ")"
		})
	}

	counts.Expired, counts.Expiring = expired.count, expiring.count
	remedy := hints.For(cause.CertificateExpiring)
	w.addIf(api.TopicKeyCertificate, expired.count > 0, "%s expired: %s. %s",
		words.Count(expired.count, "certificate has", "certificates have"), expired, remedy)
	w.addIf(api.TopicKeyCertificate, expiring.count > 0, "%s soon: %s. %s",
		words.Count(expiring.count, "certificate expires", "certificates expire"), expiring, remedy)
}

// uncertifiedWarning names some keys whose newest version has no certificate although an older version
// has one. It does not count them all, since scheduled rotation can put every key into that state.
func uncertifiedWarning(w *warnings, view *fsm.View) {
	var found examples
	for key := range view.UncertifiedKeys() {
		found.add(func() string { return keys.FormatVersionRef(key.Name, uint32(key.Newest)) })
		if found.count > maxExamples {
			break
		}
	}
	w.addIf(api.TopicKeyCertificate, found.count > 0,
		"the newest version of a key has no certificate, although an older version has one: %s. %s", found,
		hints.For(cause.NewestUncertified))
}
