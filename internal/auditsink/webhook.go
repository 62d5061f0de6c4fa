package auditsink

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/deadconn"
)

// maxResponseBytes limits the size of a response's headers, and how much of its body is read.
const maxResponseBytes = 64 << 10

// webhook is a [Destination] that posts each batch as newline-delimited JSON. It calls an http.Transport
// directly, so that redirects are not followed, and uses no proxy.
type webhook struct {
	url       string
	tlsFiles  tlsFiles
	token     secret.Source // nil if no token is configured
	transport *http.Transport
	maxBody   int // half the size of the last batch that had to be split, or 0 for no limit
}

func newWebhook(u *url.URL, opts options) (*webhook, error) {
	if err := checkHost(u); err != nil {
		return nil, err
	}
	known := []string{"token-source", "ca", "cert", "key"}
	if u.Scheme == "http" {
		if !net.ParseIP(u.Hostname()).IsLoopback() {
			return nil, errors.New("the audit records and the token would cross the network unencrypted: use https, " +
				"or the address 127.0.0.1 or [::1]")
		}
		known = known[:1] // the TLS options do not apply
	}
	if err := opts.rejectUnknown(known...); err != nil {
		return nil, err
	}
	if u.Query().Has("token-source") {
		return nil, errors.New("options must follow # in the URL, not ?")
	}

	w := &webhook{url: u.String()}
	var err error
	if w.tlsFiles, err = opts.tlsFiles(); err != nil {
		return nil, err
	}
	if source := opts["token-source"]; source != "" {
		// The token is read for every request, which rules out a prompt and a file descriptor.
		w.token, err = secret.ParseSource(source, "token")
		if err != nil || source == "prompt" || strings.HasPrefix(source, "fd:") {
			return nil, errors.New("token-source must be file:PATH or credential:NAME")
		}
	}
	w.transport = &http.Transport{DialTLSContext: w.dialTLS, IdleConnTimeout: time.Minute,
		MaxResponseHeaderBytes: maxResponseBytes, DisableCompression: true}
	return w, nil
}

// handshakeTimeout bounds a connection attempt, which net/http continues even after its request is cancelled.
const handshakeTimeout = 10 * time.Second

// deadConnTimeout is how soon a connection fails after a firewall has silently dropped it. It is short
// enough for net/http to retry the batch on a new connection before the sink counts as failed.
const deadConnTimeout = 3 * time.Second

func (w *webhook) dialTLS(ctx context.Context, network, address string) (net.Conn, error) {
	config, err := w.tlsFiles.loadConfig()
	if err != nil {
		return nil, err
	}
	dialer := &tls.Dialer{NetDialer: &net.Dialer{Timeout: handshakeTimeout}, Config: config}
	conn, err := dialer.DialContext(ctx, network, address)
	if err == nil {
		deadconn.SetTimeout(conn.(*tls.Conn).NetConn(), deadConnTimeout)
	}
	return conn, err
}

// authorization returns the value of the Authorization header, or "" if no token is configured. A token
// that contains a space already includes its scheme. Any other token is sent as a bearer token.
func (w *webhook) authorization(ctx context.Context) (string, error) {
	if w.token == nil {
		return "", nil
	}
	tokenSecret, err := w.token(ctx)
	if err != nil {
		return "", err
	}
	defer tokenSecret.Wipe()
	var token string
	tokenSecret.With(func(p []byte) { token = string(p) })
	switch {
	case strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }):
		return "", errors.New("the webhook token must be one line of printable ASCII: " +
			"correct the file or credential that token-source specifies")
	case strings.Contains(token, " "):
		return token, nil
	}
	return "Bearer " + token, nil
}

// errTooLarge means that the server responded with status 413.
var errTooLarge = errors.New("the webhook responded with 413 Request Entity Too Large: " +
	"raise the server's limit on the size of requests")

// Send implements [Destination]. If the server rejects a request with several lines as too large, Send
// limits this and later batches to requests of half that size.
func (w *webhook) Send(ctx context.Context, lines [][]byte) error {
	for len(lines) > 0 {
		// Take as many lines as fit, but at least one. Each line needs one more byte for its newline.
		count, size := 1, len(lines[0])+1
		for ; count < len(lines) && (w.maxBody == 0 || size+len(lines[count]) < w.maxBody); count++ {
			size += len(lines[count]) + 1
		}
		switch err := w.post(ctx, appendLines(nil, lines[:count])); {
		case err == nil:
			lines = lines[count:]
		case errors.Is(err, errTooLarge) && count > 1:
			w.maxBody = size / 2
		default:
			return err
		}
	}
	return nil
}

func (w *webhook) post(ctx context.Context, body []byte) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, w.url, bytes.NewReader(body))
	if err != nil {
		return errors.New("the webhook URL is invalid: expected https://HOST/PATH")
	}
	authorization, err := w.authorization(ctx)
	if err != nil {
		return err
	}
	if authorization != "" {
		request.Header.Set("Authorization", authorization)
	}
	request.Header.Set("Content-Type", "application/x-ndjson")
	request.Header.Set("User-Agent", appName)
	// With this header, net/http retries the request if the server has just closed an idle connection.
	request.Header.Set("Idempotency-Key", fmt.Sprintf(`"%x"`, sha256.Sum256(body)))

	response, err := w.transport.RoundTrip(request)
	if err != nil {
		return redactResponse(err)
	}
	defer response.Body.Close()
	// Only the status matters. The body is drained so that the connection can be reused.
	io.Copy(io.Discard, io.LimitReader(response.Body, maxResponseBytes))
	if response.StatusCode == http.StatusRequestEntityTooLarge {
		return errTooLarge
	}
	switch code := response.StatusCode; code / 100 {
	case 2:
		return nil
	case 3:
		return fmt.Errorf("the webhook responded with %d %s, and redirects are not followed: specify the final URL",
			code, http.StatusText(code))
	default:
		return fmt.Errorf("the webhook responded with %d %s", code, http.StatusText(code))
	}
}

// redactResponse replaces an error in which net/http quotes a malformed response, because the response
// may echo the secrets in the request. It returns other errors unchanged.
func redactResponse(err error) error {
	text := err.Error()
	quotesResponse := strings.Contains(text, "transport connection broken") && strings.Contains(text, `"`)
	if quotesResponse || strings.Contains(text, "malformed") {
		return errors.New("the webhook's response is not valid HTTP: check the scheme and the port in its URL")
	}
	return err
}

func (w *webhook) Check(ctx context.Context) error {
	_, tlsErr := w.tlsFiles.loadConfig()
	_, tokenErr := w.authorization(ctx)
	return errors.Join(tlsErr, tokenErr)
}

func (w *webhook) Close() { w.transport.CloseIdleConnections() }
