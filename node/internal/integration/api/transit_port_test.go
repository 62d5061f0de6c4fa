package api_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

func (f *transitFixture) dial() net.Conn {
	f.T.Helper()
	conn, err := f.Network.Host(source).Dial(f.T.Context(), f.at.Config.TransitListen)
	clustertest.Must(f.T, err)
	f.T.Cleanup(func() { conn.Close() })
	return conn
}

func (f *transitFixture) dialTLS(newest uint16) *tls.Conn {
	settings := f.http.Transport.(*http.Transport).TLSClientConfig.Clone()
	settings.MinVersion, settings.MaxVersion = tls.VersionTLS10, newest
	return tls.Client(f.dial(), settings)
}

// begin sends the header of a request to sign.
func begin(conn net.Conn, token string, length int) net.Conn {
	fmt.Fprintf(conn, "PUT /v1/a/sign/ec HTTP/1.1\r\nHost: x\r\nX-Vault-Token: %s\r\nContent-Length: %d\r\n\r\n",
		token, length)
	synctest.Wait()
	return conn
}

// finish sends the body, and wants an answer with this status.
func (f *transitFixture) finish(conn net.Conn, body string, status int) *http.Response {
	f.T.Helper()
	io.WriteString(conn, body)
	answer, err := http.ReadResponse(bufio.NewReader(conn), nil)
	clustertest.Must(f.T, err)
	if text, _ := io.ReadAll(answer.Body); answer.StatusCode != status {
		f.T.Errorf("got %s %s, want %d", answer.Status, text, status)
	}
	return answer
}

func TestCallersWithoutATokenAreLimited(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		if f.dialTLS(tls.VersionTLS11).Handshake() == nil {
			t.Error("TLS 1.1 is accepted")
		}
		busy, idle := begin(f.dialTLS(tls.VersionTLS12), f.owner, len(input)), f.dialTLS(0)
		f.finish(begin(idle, f.owner, len(input)), input, 200)
		var open atomic.Int64
		for range 1500 {
			conn := f.dial()
			open.Add(1)
			go func() { io.Copy(io.Discard, conn); open.Add(-1) }()
			synctest.Wait()
		}
		if open.Load() > 1024 {
			t.Errorf("one source has %d connections without a token", open.Load())
		}
		f.want(200, f.owner, "PUT a/sign/ec", input)
		f.finish(busy, input, 200)
		f.finish(begin(idle, f.owner, len(input)), input, 200)
		if virtualtime.Sleep(11 * time.Second); open.Load() != 0 {
			t.Errorf("%d silent connections stay open", open.Load())
		}

		f.finish(begin(f.dialTLS(0), strings.Repeat("x", 24<<10), 0), "", 431)
		f.finish(begin(f.dialTLS(0), newToken(), transit.MaxBody), "", 403)
		for i := range 200 {
			f.want(403, newToken(), fmt.Sprintf("PUT m%d/sign/k", i), input)
		}
		if lines := strings.Count(string(f.log.Bytes()), "Transit port refused"); lines != 1 {
			t.Errorf("the log has %d lines about refusals", lines)
		}
	})
}

func TestLargeBodiesInFlightAreLimited(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		var last net.Conn
		large := input + strings.Repeat(" ", transit.MaxOpenBody)
		second, third := f.token("second", "a/", fsm.Sign, 0), f.token("third", "a/", fsm.Sign, 0)
		for _, token := range []string{f.owner, second} {
			f.want(200, token, "PUT a/sign/ec", large)
			for range 8 {
				last = begin(f.dialTLS(0), token, transit.MaxBody)
			}
			f.want(503, token, "PUT a/sign/ec", large, "too many requests")
			f.want(200, token, "PUT a/sign/ec", input)
		}
		chunked := func(status int, body string) {
			t.Helper()
			f.finish(f.dialTLS(0), fmt.Sprintf("PUT /v1/a/sign/ec HTTP/1.1\r\nHost: x\r\nX-Vault-Token: %s\r\n"+
				"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n", third, len(body), body), status)
		}
		chunked(200, input)
		chunked(503, large)
		last.Close()
		chunked(200, large)
		f.want(200, second, "PUT a/sign/ec", large)
	})
}

func TestAStopLosesNoRequest(t *testing.T) {
	run(t, 3, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		f.want(200, f.owner, "PUT a/sign/ec", input)
		busy, idle := begin(f.dialTLS(0), f.owner, len(input)), f.dialTLS(0)
		f.finish(begin(idle, f.owner, len(input)), input, 200)
		stopped := make(chan struct{})
		go func() { f.at.Close(); close(stopped) }()
		defer func() { <-stopped }() // after a failure, a second Close would wait for a mutex and stop the clock
		virtualtime.Sleep(500 * time.Millisecond)
		f.want(503, "", "GET sys/health", "")
		if !f.finish(begin(idle, f.owner, len(input)), input, 200).Close {
			t.Error("the last answer does not close the connection")
		}
		virtualtime.Sleep(3 * time.Second)
		f.finish(busy, input, 200)
		<-stopped

		// The node cannot go on with its start until the secret has been fetched.
		seal := f.at.Config.Seal
		f.at.Config.Seal = func(ctx context.Context) (*hsm.Secret, error) {
			f.want(503, "", "GET sys/health", "", `"sealed":true`)
			f.want(503, f.owner, "PUT a/sign/ec", input, "sealed")
			return seal(ctx)
		}
		f.at.Start()
		f.Eventually("the node signs", func() bool {
			answer, text := f.send(f.owner, "PUT a/sign/ec", input)
			if answer.StatusCode != 200 && answer.StatusCode != 503 {
				t.Fatalf("during the start: %s %s", answer.Status, text)
			}
			return answer.StatusCode == 200
		})
		f.at = f.NewMember()
		f.at.Start()
		f.want(503, f.owner, "PUT a/sign/ec", input, "has not joined a cluster")
	})
}

func TestASealedNodeReadsItsCertificateAgain(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		config, file := &f.at.Config, filepath.Join(t.TempDir(), "both.pem")
		key, err := x509.MarshalPKCS8PrivateKey(config.APICertificate.PrivateKey)
		clustertest.Must(t, err)
		both := append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}),
			pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: config.APICertificate.Certificate[0]})...)
		config.APICertificate, config.APICertificateFile, config.APICertificateKeyFile = nil, file, file
		seal := config.Seal
		config.Seal = func(ctx context.Context) (*hsm.Secret, error) {
			if tls.Client(f.dial(), &tls.Config{InsecureSkipVerify: true}).Handshake() == nil {
				t.Error("the port has a certificate without the file")
			}
			clustertest.Must(t, os.WriteFile(file, both, 0o600))
			virtualtime.Sleep(3 * time.Second)
			f.want(503, "", "GET sys/health", "")
			return seal(ctx)
		}
		f.at.Restart()
	})
}
