package pkcs11

// This file collects the token's certificates from three sources: a local directory, the chains that the
// cluster stores with its keys, and an optional Origin. The sources are read again whenever the token
// refreshes a list of objects, so warnings about them are deduplicated.

import (
	"context"
	"crypto/x509"
	"errors"
	"maps"
	"slices"
	"sync"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

// Origin supplies the settings and certificates of a token that is configured in another process. A server
// queries it each time it needs them, and can therefore start while that process is unavailable.
type Origin interface {
	// Identity returns the values to use instead of [Config.Cluster] and [Config.Prefix].
	Identity(ctx context.Context) (cluster, prefix string, err error)
	// Certificates returns the result of [Server.Certificates] in that process.
	Certificates(ctx context.Context) ([][]byte, error)
}

// withOriginIdentity returns a copy of c in which Cluster and Prefix come from c.Origin, if that is set.
func (c Config) withOriginIdentity(ctx context.Context) (_ *Config, err error) {
	if c.Origin != nil {
		c.Cluster, c.Prefix, err = c.Origin.Identity(ctx)
	}
	return &c, err
}

// Certificates returns the DER encoding of each certificate in the directory [Config.Certificates].
// Use it to implement an [Origin].
func (s *Server) Certificates() [][]byte {
	var all [][]byte
	for _, c := range s.token.readCertificateDir() {
		all = append(all, c.Raw)
	}
	return all
}

// readCertificateDir reads the directory Config.Certificates. If no file descriptors are available, it returns
// the previous result instead of an incomplete one, because programs cache the objects that they find.
func (t *token) readCertificateDir() (found []*x509.Certificate) {
	// rescan holds the lock that guards t.dirCertificates, the previous result.
	t.fileWarnings.rescan(&t.config, func(warn func(string, error)) {
		outOfDescriptors := false
		found = readCertificates(t.config.Certificates, func(file string, err error) {
			outOfDescriptors = outOfDescriptors || errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
			warn(file, err)
		})
		if !outOfDescriptors {
			t.dirCertificates = found
		}
		found = slices.Clone(t.dirCertificates)
	})
	return found
}

// fetchCertificates returns PKCS #11 objects for the certificates from all three sources. keys are the key
// objects to match the certificates with. chains holds the cluster's chains by key reference (NAME@VERSION).
//
// allKeys indicates that keys is the token's complete list. If it is false, the result is limited to the
// certificates of keys.
//
// It warns, through t.versionWarnings, of each rotated key whose certificate still belongs to an older version.
func (t *token) fetchCertificates(
	ctx context.Context, keys []*object, chains map[string]storedChain, allKeys bool,
) (objects []*object, err error) {
	found := t.readCertificateDir()
	for _, ref := range slices.Sorted(maps.Keys(chains)) {
		found = append(found, chains[ref].chain...)
	}
	if t.config.Origin != nil {
		fromOrigin, err := t.config.Origin.Certificates(ctx)
		if err != nil {
			return nil, err
		}
		for _, der := range fromOrigin {
			// Skip a certificate that does not parse. The origin may be a newer build that accepts more formats.
			if c, err := certs.ParseCertificate(der); err == nil {
				found = append(found, c)
			}
		}
	}
	if !allKeys {
		// A partial list cannot show that other keys' problems are resolved, so only add warnings.
		objects = certificateObjects(found, keys,
			func(subject string, err error) { t.versionWarnings.reportOnce(&t.config, subject, err) })
		// A certificate has labels only if it belongs to one of keys.
		return slices.DeleteFunc(objects, func(o *object) bool { return o.labels == nil }), nil
	}
	t.versionWarnings.rescan(&t.config,
		func(warn func(string, error)) { objects = certificateObjects(found, keys, warn) })
	return objects, nil
}

// warningSet deduplicates warnings about certificates. A lasting problem is reported again only if its reason changes.
type warningSet struct {
	mu      sync.Mutex
	reasons map[string]string // the most recent error text for each subject
}

// rescan calls scan with w.mu held. scan must call warn for every current problem. New and changed problems
// are reported, and those that no longer occur are removed from the set.
func (w *warningSet) rescan(c *Config, scan func(warn func(subject string, err error))) {
	w.mu.Lock()
	defer w.mu.Unlock()
	current := map[string]string{}
	scan(func(subject string, err error) {
		current[subject] = err.Error()
		if w.reasons[subject] != err.Error() {
			c.report("certificates", subject, err)
		}
	})
	w.reasons = current
}

// reportOnce adds one problem to the set and reports it, unless the set already contains it.
func (w *warningSet) reportOnce(c *Config, subject string, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.reasons[subject] == err.Error() {
		return
	}
	if w.reasons == nil {
		w.reasons = map[string]string{}
	}
	w.reasons[subject] = err.Error()
	c.report("certificates", subject, err)
}
