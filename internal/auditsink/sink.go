// Package auditsink delivers audit records, as opaque lines, to a file, to syslog or to a webhook.
//
// Start with [ParseAndAppend], which turns a URL into a [Sink]. No error or name from this package
// contains a token, or the path or query of a webhook, which may also be secret.
package auditsink

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// A Destination receives batches of lines. Its methods must not be called concurrently.
type Destination interface {
	// Send delivers lines, which must not include line terminators. It returns nil once all of them have
	// arrived, as far as the protocol can confirm that. After an error, any part of them may have arrived.
	Send(ctx context.Context, lines [][]byte) error
	// Check checks the local files that Send needs. It sends nothing.
	Check(ctx context.Context) error
	// Close closes the connection, if there is one.
	Close()
}

// Sink is a destination and its settings.
type Sink struct {
	Destination
	// Name identifies the sink in messages and metrics.
	Name string
	// Kind is the scheme of the URL. Nodes report it, so fsm.MemberSettings must accept every kind.
	Kind string
	// ID is a hash of the sink's address. It does not depend on the options.
	ID string
	// Required is true if operations must wait until the sink has received their records.
	Required bool
	// Dir is the directory of a file sink. It is empty for other destinations.
	Dir string
}

const urlForms = "file:/PATH, syslog:, syslog:/SOCKET, syslog+tls://HOST, syslog+tcp://HOST, syslog+udp://HOST or https://HOST/PATH"

// ParseAndAppend parses text as the URL of a sink and appends the sink to sinks. It opens no file or
// connection, and rejects a duplicate address. host is the origin that remote syslog messages report.
func ParseAndAppend(sinks []*Sink, text string, required bool, host string) ([]*Sink, error) {
	s, err := parse(text, required, host)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(sinks, func(other *Sink) bool { return other.ID == s.ID }) {
		return nil, fmt.Errorf("%s is specified more than once: list each audit sink only once", s.Name)
	}

	// Webhooks that differ only in their path or query have the same name, so number them.
	baseName := s.Name
	hasSameName := func(other *Sink) bool { return other.Name == s.Name }
	for n := 2; slices.ContainsFunc(sinks, hasSameName); n++ {
		s.Name = fmt.Sprintf("%s (%d)", baseName, n)
	}
	return append(sinks, s), nil
}

func parse(text string, required bool, host string) (*Sink, error) {
	address, fragment, _ := strings.Cut(text, "#")
	u, err := url.Parse(address)
	if err != nil {
		return nil, errors.New("invalid audit sink URL: expected " + urlForms)
	}
	if u.User != nil {
		return nil, errors.New("an audit sink URL must not contain a user or password: " +
			"store the token in a file and append #token-source=file:PATH")
	}
	opts, err := parseOptions(fragment)
	if err != nil {
		return nil, err
	}

	s := &Sink{Required: required, Kind: u.Scheme, Name: u.Scheme + "://" + u.Host}
	switch u.Scheme {
	case "file":
		s.Name, s.Dir = "file:"+filepath.Clean(u.Path), filepath.Dir(u.Path)
		s.Destination, err = newFile(u, opts)
	case "syslog", "syslog+tcp", "syslog+tls", "syslog+udp":
		s.Name, s.Destination, err = newSyslog(u, opts, host)
	case "https", "http":
		s.Destination, err = newWebhook(u, opts)
	default:
		return nil, errors.New("unknown type of audit sink: expected " + urlForms)
	}
	switch {
	case err != nil:
		return nil, fmt.Errorf("invalid %s audit sink: %w", u.Scheme, err)
	case required && u.Scheme == "syslog+udp":
		return nil, fmt.Errorf("%s cannot be a required audit sink, because UDP does not confirm delivery: "+
			"use syslog+tls, or make it best effort", s.Name)
	}

	// The name is the normalised address, except that a webhook's name omits the path and query.
	if _, isWebhook := s.Destination.(*webhook); !isWebhook {
		address = s.Name
	}
	s.ID = fmt.Sprintf("%.16x", sha256.Sum256([]byte(address)))
	return s, nil
}

// options holds the NAME=VALUE pairs in the fragment of a sink's URL, where they are separated by &.
type options map[string]string

func parseOptions(fragment string) (options, error) {
	opts := options{}
	for part := range strings.FieldsFuncSeq(fragment, func(r rune) bool { return r == '&' }) {
		name, escaped, _ := strings.Cut(part, "=")
		value, err := url.PathUnescape(escaped)
		if err != nil || value == "" || opts[name] != "" {
			return nil, errors.New(
				"audit sink options must have the form #NAME=VALUE&NAME=VALUE, without repeating a name")
		}
		opts[name] = value
	}
	return opts, nil
}

// rejectUnknown returns an error if o has an option that is not in known. The error does not quote the
// option, which may be a misplaced token.
func (o options) rejectUnknown(known ...string) error {
	for name := range o {
		if len(known) == 0 {
			return errors.New("this type of sink accepts no options: remove the # and what follows it from the URL")
		}
		if !slices.Contains(known, name) {
			return fmt.Errorf("unknown option: the valid options are %s", strings.Join(known, ", "))
		}
	}
	return nil
}

func checkHost(u *url.URL) error {
	if u.Hostname() == "" {
		return fmt.Errorf("the URL has no host: expected %s://HOST", u.Scheme)
	}
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	invalidPort := u.Port() != "" && (err != nil || port == 0)
	if invalidPort || strings.HasSuffix(u.Host, ":") {
		return errors.New("the port must be a number from 1 to 65535")
	}
	return nil
}

// tlsFiles holds the paths of the CA bundle and of the client's certificate and key. The files are read
// for each connection, so that renewed certificates take effect.
type tlsFiles struct{ ca, cert, key string }

func (o options) tlsFiles() (tlsFiles, error) {
	t := tlsFiles{o["ca"], o["cert"], o["key"]}
	if (t.cert == "") != (t.key == "") {
		return t, errors.New("the options cert and key must be specified together")
	}
	return t, nil
}

func (t tlsFiles) loadConfig() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if t.ca != "" {
		content, err := os.ReadFile(t.ca)
		if err != nil {
			return nil, fmt.Errorf("ca: %w", err)
		}
		config.RootCAs = x509.NewCertPool()
		if ok := config.RootCAs.AppendCertsFromPEM(textfile.StandardPEM(content)); !ok {
			return nil, fmt.Errorf("ca: %s contains no PEM certificate: "+
				"specify the certificate of the audit server's CA in PEM format", t.ca)
		}
	}
	if t.cert != "" {
		cert, certErr := os.ReadFile(t.cert)
		key, keyErr := os.ReadFile(t.key)
		// The errors must not quote a private key that was supplied in place of a path.
		certErr = secret.RedactPathError(certErr, secret.RedactKeyPath)
		keyErr = secret.RedactPathError(keyErr, secret.RedactKeyPath)
		if err := errors.Join(certErr, keyErr); err != nil {
			return nil, fmt.Errorf("cert and key: %w", err)
		}
		pair, err := tls.X509KeyPair(textfile.StandardPEM(cert), textfile.StandardPEM(key))
		if err != nil {
			return nil, fmt.Errorf("cert %s and key %s: %w", t.cert, t.key, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

// appendLines appends each line, followed by a newline, to content.
func appendLines(content []byte, lines [][]byte) []byte {
	for _, line := range lines {
		content = append(append(content, line...), '\n')
	}
	return content
}
