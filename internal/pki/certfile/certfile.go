// Package certfile reads a TLS certificate and its key from files that their owner
// renews from time to time.
package certfile

import (
	"crypto/tls"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Pair is a certificate and its key, in two PEM files. The owner may overwrite the files
// one after the other, or replace them. They may also be symbolic links that are replaced.
type Pair struct {
	certPath, keyPath string

	mu          sync.Mutex
	loadedInfos [2]os.FileInfo // the files from which current was read
	current     *tls.Certificate
	err         error // of the last Look
	failures    int   // failures in a row
}

// Open reads the files for the first time. Where that fails, Current is nil.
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

// ReloadIfChanged reads the files if they have changed. It reports whether Current has changed:
// that happens only when certificate and key match.
func (p *Pair) ReloadIfChanged() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	infos, err := p.stat() // before the files are read, so that the next Look notices what is written meanwhile
	if err == nil && p.current != nil && sameFiles(infos, p.loadedInfos) {
		p.err, p.failures = nil, 0
		return false
	}
	var loaded tls.Certificate
	if err == nil {
		loaded, err = load(p.certPath, p.keyPath)
	}
	if err != nil {
		p.err = err
		p.failures++
		return false
	}
	p.loadedInfos, p.current, p.err, p.failures = infos, &loaded, nil, 0
	return true
}

func (p *Pair) stat() (infos [2]os.FileInfo, err error) {
	for i, path := range []string{p.certPath, p.keyPath} {
		if infos[i], err = os.Stat(path); err != nil {
			return infos, secret.RedactPathError(err, secret.RedactKeyPath)
		}
		if !infos[i].Mode().IsRegular() { // a pipe, for example, may never end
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

// warningPeriod is how long before its end a certificate causes a warning. It is a sixth of the
// certificate's lifetime, since programs renew it after two thirds, but at most two weeks.
func warningPeriod(c *tls.Certificate) time.Duration {
	return min(c.Leaf.NotAfter.Sub(c.Leaf.NotBefore)/6, 14*24*time.Hour)
}

// Warning says what is wrong with the certificate; "" if nothing is.
func (p *Pair) Warning(now time.Time) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current == nil { // the certificate's file may have the key too
		return fmt.Sprintf("%s and its key %s cannot be used: %v", secret.RedactKeyPath(p.certPath), secret.RedactKeyPath(p.keyPath), p.err)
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
	if p.failures > 1 { // a single failure may fall between the writing of the two files
		if text == "" {
			text = fmt.Sprintf("%s was good until %s", p.certPath, until)
		}
		text += fmt.Sprintf("; the new files cannot be used, and the former certificate stays in use: %v", p.err)
	}
	return text
}
