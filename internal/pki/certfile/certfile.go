// Package certfile loads a TLS certificate and its private key from files, and reloads them when
// they are renewed.
//
// Call [Open] once and [Pair.ReloadIfChanged] periodically. If a reload fails, the previous
// certificate stays in use.
package certfile

import (
	"crypto/tls"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Pair tracks a certificate and its key in two PEM files. A renewal may overwrite the files one
// after the other, replace them, or replace symbolic links to them. A Pair is safe for concurrent use.
type Pair struct {
	certPath, keyPath string

	mu          sync.Mutex
	loadedInfos [2]os.FileInfo // the files from which current was read
	current     *tls.Certificate
	err         error // error from the most recent ReloadIfChanged
	failures    int   // number of consecutive failed reloads
}

// Open loads the files at the given paths. If that fails, Current returns nil and Warning returns the reason.
func Open(cert, key string) *Pair {
	p := &Pair{certPath: cert, keyPath: key}
	p.ReloadIfChanged()
	return p
}

// Current returns the newest certificate that matched its key, or nil.
func (p *Pair) Current() *tls.Certificate {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.current
}

// ReloadIfChanged loads the files unless they are unchanged since the last successful load. It reports
// whether it replaced the current certificate, which requires that the certificate and key match.
func (p *Pair) ReloadIfChanged() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	replaced, err := p.reloadLocked()
	if err != nil {
		p.err = err
		p.failures++
		return false
	}
	p.err, p.failures = nil, 0
	return replaced
}

func (p *Pair) reloadLocked() (replaced bool, err error) {
	// Stat before reading, so that the next call detects a write that happens during the read.
	infos, err := p.stat()
	if err != nil {
		return false, err
	}
	if p.current != nil && sameFiles(infos, p.loadedInfos) {
		return false, nil
	}
	loaded, err := load(p.certPath, p.keyPath)
	if err != nil {
		return false, err
	}
	p.loadedInfos, p.current = infos, &loaded
	return true, nil
}

func (p *Pair) stat() (infos [2]os.FileInfo, err error) {
	for i, path := range []string{p.certPath, p.keyPath} {
		if infos[i], err = os.Stat(path); err != nil {
			return infos, secret.RedactPathError(err, secret.RedactKeyPath)
		}
		if !infos[i].Mode().IsRegular() { // reading a pipe, for example, could block forever
			return infos, fmt.Errorf("%s is not a regular file", path)
		}
	}
	return infos, nil
}

func sameFiles(a, b [2]os.FileInfo) bool {
	for i := range a {
		if !os.SameFile(a[i], b[i]) || a[i].Size() != b[i].Size() || !a[i].ModTime().Equal(b[i].ModTime()) {
			return false
		}
	}
	return true
}

// warningPeriod returns how long before its expiry a certificate causes a warning: a sixth of its
// lifetime, but at most two weeks. Automatic renewal, usually after two thirds, is overdue by then.
func warningPeriod(c *tls.Certificate) time.Duration {
	return min(c.Leaf.NotAfter.Sub(c.Leaf.NotBefore)/6, 14*24*time.Hour)
}

// Warning returns a message if no certificate is loaded, if it has expired or expires soon, or if
// reloading fails repeatedly. Otherwise it returns "".
func (p *Pair) Warning(now time.Time) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current == nil {
		// Redact both paths, in case key material was given in place of one. The certificate file may
		// contain the key too.
		return fmt.Sprintf("%s and its key %s cannot be used: %v",
			secret.RedactKeyPath(p.certPath), secret.RedactKeyPath(p.keyPath), p.err)
	}

	expiry := p.current.Leaf.NotAfter
	until := expiry.UTC().Format(time.RFC3339)
	text := ""
	switch {
	case now.After(expiry):
		text = fmt.Sprintf("%s has expired at %s: renew it", p.certPath, until)
	case now.Add(warningPeriod(p.current)).After(expiry):
		text = fmt.Sprintf("%s expires at %s: renew it", p.certPath, until)
	}
	if p.failures > 1 { // one failure is expected if a renewal has written only one of the files so far
		if text == "" {
			text = fmt.Sprintf("%s, as last loaded, is valid until %s", p.certPath, until)
		}
		text += fmt.Sprintf("; the new files cannot be used, so the previous certificate stays in use: %v", p.err)
	}
	return text
}
