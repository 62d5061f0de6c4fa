package e2e

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/base64"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/collector"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/demo"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// startBare starts a process that only signs or encrypts, and returns its address. It checks no token and parses no
// JSON, so it shows what the caller, net/http, TLS, base64 and the cryptography cost.
func startBare(b *testing.B, c serverCertificate) string {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	must(b, err)
	defer listener.Close()
	socket, err := listener.File()
	must(b, err)
	defer socket.Close()
	cmd := exec.CommandContext(b.Context(), os.Args[0], "bare", c.file)
	cmd.Stdin, cmd.Stderr, cmd.SysProcAttr = socket, os.Stderr, demo.ChildAttributes()
	must(b, proctest.StartChild(cmd))
	b.Cleanup(func() { cmd.Wait() })
	return listener.Addr().String()
}

func serveBareIfAsked() {
	if len(os.Args) != 3 || os.Args[1] != "bare" {
		return
	}
	go collector.Tune()
	listener, _ := net.FileListener(os.Stdin)
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	block, _ := aes.NewCipher(benchDigest[:])
	gcm, _ := cipher.NewGCMWithRandomNonce(block)
	panic(http.ServeTLS(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		text := make([]byte, r.ContentLength, r.ContentLength+128) // with room for the answer
		io.ReadFull(r.Body, text)
		data, _ := base64.StdEncoding.AppendDecode(nil, bytes.Split(text, []byte(`"`))[3])
		if strings.HasSuffix(r.URL.Path, "/signs") {
			data, _ = ecdsa.SignASN1(rand.Reader, key, data)
		} else {
			data = gcm.Seal(data[:0], nil, data, nil)
		}
		text = base64.StdEncoding.AppendEncode(append(text[:0], `"vault:v1:`...), data)
		w.Header()["Content-Length"], w.Header()["Content-Type"] = []string{strconv.Itoa(len(text))}, nil
		w.Write(text)
	}), os.Args[2], os.Args[2]))
}
