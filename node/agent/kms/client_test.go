package kms_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/agent/kms"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// apiserver sends requests to a plugin as kube-apiserver does: gRPC over HTTP/2 at a unix
// socket. It has its own encoding and decoding, written from the specifications.
type apiserver struct {
	t      *testing.T
	client *http.Client
}

// serve starts a plugin with a custodian's key k8s/etcd.
func serve(t *testing.T, custodian custodian.Custodian, state string) *apiserver {
	t.Helper()
	server, err := kms.New(custodian, kms.Config{Key: "k8s/etcd", State: state})
	if err != nil {
		t.Fatal(err)
	}
	socket := filepath.Join(t.TempDir(), "kms")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })
	protocols := &http.Protocols{}
	protocols.SetUnencryptedHTTP2(true)
	transport := &http.Transport{Protocols: protocols, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "unix", socket)
	}}
	t.Cleanup(transport.CloseIdleConnections)
	return &apiserver{t, &http.Client{Transport: transport}}
}

// grpcError is a status other than 0.
type grpcError struct{ code, text string }

func (e *grpcError) Error() string { return e.code + ": " + e.text }

// coded reports whether an error has this status.
func coded(err error, code string) bool {
	var said *grpcError
	return errors.As(err, &said) && said.code == code
}

// send sends a framed message, and returns the answer's message.
func (a *apiserver) send(method string, framed []byte) ([]byte, error) {
	r, err := http.NewRequestWithContext(a.t.Context(), http.MethodPost, "http://localhost/v2.KeyManagementService/"+method, bytes.NewReader(framed))
	if err != nil {
		return nil, err
	}
	r.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}, "Grpc-Timeout": {"2999m"}, "User-Agent": {"grpc-go/1.80.0"}}
	answer, err := a.client.Do(r)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body) // the trailers come after it
	if err != nil {
		return nil, err
	}
	if answer.StatusCode != http.StatusOK || answer.Header.Get("Content-Type") != "application/grpc" {
		return nil, fmt.Errorf("%s, %s", answer.Status, answer.Header.Get("Content-Type"))
	}
	if code := answer.Trailer.Get("Grpc-Status"); code != "0" {
		text, err := url.PathUnescape(answer.Trailer.Get("Grpc-Message"))
		return nil, errors.Join(&grpcError{code, text}, err)
	}
	if len(body) < 5 || body[0] != 0 || int(binary.BigEndian.Uint32(body[1:])) != len(body)-5 {
		return nil, fmt.Errorf("the answer is no message: %x", body)
	}
	return body[5:], nil
}

func frame(message []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
}

// call sends values as fields 1, 2, ... and returns the answer's fields; field 1 is at index
// 0.
func (a *apiserver) call(method string, values ...string) (fields [4]string, err error) {
	var message []byte
	for i, value := range values {
		message = append(message, byte(i+1)<<3|2)
		message = append(binary.AppendUvarint(message, uint64(len(value))), value...)
	}
	answer, err := a.send(method, frame(message))
	for err == nil && len(answer) > 0 {
		number, size := answer[0]>>3, 0
		length, n := binary.Uvarint(answer[1:])
		if size = 1 + n + int(length); answer[0]&7 != 2 || number < 1 || number > 3 || n <= 0 || size > len(answer) {
			return fields, fmt.Errorf("the answer is no such message: %x", answer)
		}
		fields[number-1] = string(answer[1+n : size])
		answer = answer[size:]
	}
	return fields, err
}

// names fails the test unless the plugin is healthy and uses this version.
func (a *apiserver) names(want string) {
	a.t.Helper()
	got, err := a.call("Status")
	for end := time.Now().Add(time.Minute); strings.HasPrefix(got[1], "the keycustodian cluster did not respond in time") && time.Now().Before(end); {
		got, err = a.call("Status") // a busy machine exceeds the plugin's limit
	}
	if err != nil || got != [4]string{"v2", "ok", want} {
		a.t.Errorf("status: %q, %v; want %s", got, err, want)
	}
}

// troubled returns the problem that the plugin reports while it still uses this version.
func (a *apiserver) troubled(want string) string {
	a.t.Helper()
	got, err := a.call("Status")
	if err != nil || got[0] != "v2" || got[1] == "ok" || got[1] == "" || got[2] != want {
		a.t.Errorf("status: %q, %v; want %s and a reason", got, err, want)
	}
	return got[1]
}

const seed = "a seed that has thirty-two bytes"

// seal asks the plugin to encrypt the seed, and expects this version.
func (a *apiserver) seal(want string) (ciphertext string) {
	a.t.Helper()
	got, err := a.call("Encrypt", seed, "a uid")
	if err != nil || got[1] != want || len(got[0]) != 60 {
		a.t.Errorf("encrypted: %q, %v; want %s", got, err, want)
	}
	return got[0]
}

func (a *apiserver) opens(ciphertext, keyID string) {
	a.t.Helper()
	if got, err := a.call("Decrypt", ciphertext, "a uid", keyID); err != nil || got[0] != seed {
		a.t.Errorf("%s: decrypted %q, %v", keyID, got[0], err)
	}
}
