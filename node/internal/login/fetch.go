package login

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

const (
	fetchTimeout  = 5 * time.Second
	maxSetSize    = 256 << 10
	maxHeaderSize = 32 << 10
)

// JWKS specifies the hosts from which the node may fetch JSON Web Key Sets, the public keys of JWT issuers.
// It must have the same fields as node.JWKS, which documents them.
type JWKS struct {
	Hosts     []string
	CAFile    string
	Transport http.RoundTripper
}

// httpsHostPort returns the normalised HOST:PORT of an HTTPS URL. It returns "" for any other address, and for
// a URL that contains credentials.
func httpsHostPort(address string) string {
	u, err := url.Parse(address)
	if err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil {
		return ""
	}
	return net.JoinHostPort(strings.ToLower(u.Hostname()), cmp.Or(u.Port(), "443"))
}

// allows reports whether address is an HTTPS URL whose host and port are in j.Hosts.
func (j JWKS) allows(address string) bool {
	target := httpsHostPort(address)
	return target != "" &&
		slices.ContainsFunc(j.Hosts, func(host string) bool { return httpsHostPort("https://"+host) == target })
}

// CheckHosts returns an error unless each entry of j.Hosts has the form HOST or HOST:PORT.
func (j JWKS) CheckHosts() error {
	for i, host := range j.Hosts {
		if httpsHostPort("https://"+host) == "" || strings.ContainsAny(host, "/?#*") {
			return fmt.Errorf("jwks-hosts: entry %d must be HOST or HOST:PORT, without a scheme, path or wildcard", i+1)
		}
	}
	return nil
}

// LoadRootCAs reads the certificates in j.CAFile. If CAFile is empty, it returns nil, which selects the system's roots.
func (j JWKS) LoadRootCAs() (*x509.CertPool, error) {
	if j.CAFile == "" {
		return nil, nil
	}
	content, err := os.ReadFile(j.CAFile)
	if err != nil {
		return nil, fmt.Errorf("jwks-ca: %w", secret.RedactPathError(err, secret.RedactKeyPath))
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(textfile.StandardPEM(content)) {
		return nil, errors.New("jwks-ca: the file contains no PEM certificate")
	}
	return roots, nil
}

// proxyFor selects the proxy for a request, from HTTPS_PROXY and NO_PROXY. Tests replace it.
var proxyFor = http.ProxyFromEnvironment

// fetch returns the content at address, which the caller must have checked to be allowed. TLS is end to end, so a
// proxy cannot supply the content.
func (j JWKS) fetch(ctx context.Context, address string) ([]byte, error) {
	request, err := http.NewRequest(http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}
	if j.Transport != nil {
		return download(ctx, j.Transport, request)
	}
	roots, err := j.LoadRootCAs()
	if err != nil {
		return nil, err
	}
	content, err := download(ctx, &http.Transport{
		Proxy: proxyFor, OnProxyConnectResponse: checkProxyResponse,
		DialContext: (&net.Dialer{Timeout: fetchTimeout}).DialContext, TLSHandshakeTimeout: fetchTimeout,
		TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true,
		MaxResponseHeaderBytes: maxHeaderSize,
	}, request)
	// The original error can quote a password that was parsed as the proxy's address.
	if opErr, ok := errors.AsType[*net.OpError](err); ok && opErr.Op == "proxyconnect" {
		return nil, errors.New("cannot connect to the proxy: check HTTPS_PROXY, or add the issuer to NO_PROXY")
	}
	return content, err
}

// checkProxyResponse reports a proxy's refusal by its status code, because the proxy's own text can quote a password.
func checkProxyResponse(_ context.Context, _ *url.URL, _ *http.Request, response *http.Response) error {
	if response.StatusCode == http.StatusOK {
		return nil
	}
	return fmt.Errorf("the proxy responded with HTTP status %d: check HTTPS_PROXY, or add the issuer to NO_PROXY",
		response.StatusCode)
}

// download sends request and returns the response body. It avoids http.Client, so that it does not follow redirects,
// which could lead to other hosts.
func download(ctx context.Context, via http.RoundTripper, request *http.Request) ([]byte, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, fetchTimeout,
		fmt.Errorf("no response within %.0f seconds", fetchTimeout.Seconds()))
	defer cancel()
	response, err := via.RoundTrip(request.WithContext(ctx))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("the server responded with HTTP status %d, not 200: check the JWT issuer and its URL",
			response.StatusCode)
	}
	content, err := io.ReadAll(io.LimitReader(response.Body, maxSetSize+1))
	if len(content) > maxSetSize {
		return nil, errors.New("the response is longer than 256 KiB: check that the URL is for the JWT issuer's keys")
	}
	return content, err
}
