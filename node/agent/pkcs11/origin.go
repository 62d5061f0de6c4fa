package pkcs11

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

// Origin has the settings and the certificates of a token that another process defines. It is asked
// whenever they are needed, so a server can start while that process is away.
type Origin interface {
	// Identity returns what [Config.Cluster] and [Config.Prefix] say otherwise.
	Identity(ctx context.Context) (cluster, prefix string, err error)
	// Certificates returns the result of [Server.Certificates] in that process.
	Certificates(ctx context.Context) ([][]byte, error)
}

// withOriginIdentity returns the configuration with the cluster and the prefix of its origin, if it has one.
func (c Config) withOriginIdentity(ctx context.Context) (_ *Config, err error) {
	if c.Origin != nil {
		c.Cluster, c.Prefix, err = c.Origin.Identity(ctx)
	}
	return &c, err
}

// Certificates returns the certificates in the folder [Config.Certificates], as DER, for an [Origin].
func (s *Server) Certificates() [][]byte {
	var all [][]byte
	for _, c := range s.token.readCertificateDir() {
		all = append(all, c.Raw)
	}
	return all
}

// readCertificateDir reads the folder. During a lack of file descriptors it returns what it has last read, because
// programs keep the objects that they find.
func (t *token) readCertificateDir() (found []*x509.Certificate) {
	t.fileWarnings.rescan(&t.config, func(warn func(string, error)) {
		outOfDescriptors := false
		found = readCertificates(t.config.Certificates, func(file string, err error) {
			outOfDescriptors = outOfDescriptors || errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
			warn(file, err)
		})
		if !outOfDescriptors {
			t.lastRead = found
		}
		found = slices.Clone(t.lastRead)
	})
	return found
}

// fetchCertificates returns the certificates of the folder, of the cluster and of the origin as objects. Unless keys
// are all that the token has, it returns only the certificates of those.
func (t *token) fetchCertificates(ctx context.Context, keys []*object, chains map[string]storedChain, allKeys bool) (objects []*object, err error) {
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
			if c, err := certs.ParseCertificate(der); err == nil { // a newer origin may read more
				found = append(found, c)
			}
		}
	}
	if !allKeys {
		objects = certificateObjects(found, keys, func(subject string, err error) { t.versionWarnings.reportOnce(&t.config, subject, err) })
		return slices.DeleteFunc(objects, func(o *object) bool { return o.labels == nil }), nil
	}
	t.versionWarnings.rescan(&t.config, func(warn func(string, error)) { objects = certificateObjects(found, keys, warn) })
	return objects, nil
}

// warningSet reports a problem with certificates once, and again only if the reason changes.
type warningSet struct {
	mu      sync.Mutex
	reasons map[string]string // by subject
}

// rescan calls look, which must name all problems that there are now.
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

// reportOnce reports one problem, unless it is known.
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
