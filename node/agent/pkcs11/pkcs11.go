// Package pkcs11 serves a cluster's keys to applications that use PKCS #11. Its API may change in any release.
//
// An application loads the client module of p11-kit, which distributions package. The module connects to
// [Server.Serve] over a socket:
//
//	export P11_KIT_SERVER_ADDRESS=unix:path=/run/app/pkcs11
//	p11tool --provider /usr/lib/x86_64-linux-gnu/pkcs11/p11-kit-client.so --list-all
//
// Create a [Server] with [New]. It presents a single token, in which each usable version of a key pair
// appears as a private and a public key with the CKA_ID NAME@VERSION. The CKA_LABEL is NAME for the newest
// version, and NAME@VERSION for older ones. A search for the label NAME alone finds the newest version, and
// a search for NAME and an ID finds the version with that ID. A program that has a certificate should
// therefore refer to its key by ID, which a rotation does not change. If a program generates a key,
// version 1 retains the ID and the label that the program chose.
//
// Some programs list all private keys and compare them with a URI themselves. For these, a search by class
// alone returns each older version a second time, under the label that it had before the rotation.
//
// The token also contains the certificates of its keys. Programs can store and remove certificates, change a
// key's ID and label, and delete a key, subject to the usual waiting period.
//
// There is no PIN. Any program that can connect may use the keys.
package pkcs11

import (
	"context"
	"crypto"
	"errors"
	"io"
	"iter"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// maxRequests limits the concurrent requests of one connection. Further requests wait until one completes.
const maxRequests = 64

// Custodian is the part of [custodian.Custodian] that a token uses. A relay implements it by calling the agent.
type Custodian interface {
	Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error]
	Key(ctx context.Context, name string) (api.Key, error)
	CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error)
	DeleteKey(ctx context.Context, name string) (api.Key, error)
	LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error)
	Certificate(ctx context.Context, key string) ([][]byte, error)
	SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error)
	Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error)
	DecryptRSA(ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error)
	Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error)
	Derive(ctx context.Context, key string, peer []byte) ([]byte, error)
	Random(ctx context.Context, n int) ([]byte, error)
	SeenVersions() *custodian.NewestVersions
}

// Config configures a [Server] and selects the keys of its token.
type Config struct {
	// Custodian lists the keys and performs the operations with them. It is required.
	Custodian Custodian
	// Cluster is the cluster's ID, or any text that distinguishes the tokens of several
	// clusters. The token's serial number is derived from Cluster and Prefix. Programs store that
	// number, so pass the same text in a new cluster.
	Cluster string
	// Prefix restricts the token to the keys whose names begin with it. The names of keys that programs
	// generate also begin with it.
	Prefix string
	// Certificates, if not empty, is a directory of PEM or DER files whose certificates are added to the
	// token. A new file takes effect within seconds.
	Certificates string
	// Origin, if set, supplies the values of Cluster and Prefix, and additional certificates. Custodian
	// must then list only the keys under the origin's prefix, unless Prefix is set to the same value.
	Origin Origin
	// Report, if set, is called for each key operation in the cluster, and for each refusal that has a
	// reason beyond its return value. operation is a PKCS #11 function such as "C_Sign", or "certificates"
	// for a problem with certificates. subject names a key version (NAME@VERSION) or a file, or is empty.
	// Report must be safe for concurrent use.
	Report func(operation, subject string, err error)
	// KeepKeys protects the cluster's private and secret keys from C_DestroyObject, even if the custodian
	// has permission to delete them.
	KeepKeys bool
}

func (c *Config) report(operation, subject string, err error) {
	if c.Report != nil {
		c.Report(operation, subject, err)
	}
}

// Server serves one token to any number of applications.
type Server struct {
	config Config
	token  *token
	// uncertainCreates records key generations whose outcome is unknown, so that a retry does not create a
	// second key. It maps the name derived from a CKA_ID or CKA_LABEL to the name that the failed request used.
	uncertainCreates *sync.Map
}

// New returns a server for config. It does not contact the cluster.
func New(config Config) (*Server, error) {
	if config.Custodian == nil {
		return nil, errors.New("pkcs11: Config.Custodian is required")
	}
	return &Server{config: config, token: newToken(config), uncertainCreates: new(sync.Map)}, nil
}

// WithReport returns a server that shares the token of s, but reports its applications' calls to report
// instead of [Config.Report]. Call it for each connection to identify the application in a log.
func (s *Server) WithReport(report func(operation, subject string, err error)) *Server {
	other := *s
	other.config.Report = report
	return &other
}

// Serve handles the requests of one application until it disconnects or ctx is done, and then closes conn.
// It returns nil in both cases, and an error if the connection breaks while it is reading or negotiating.
//
// conn is typically a net.Conn, or the standard input and output of a process that p11-kit has started.
// Serve may be called concurrently for any number of applications.
func (s *Server) Serve(ctx context.Context, conn io.ReadWriteCloser) error {
	ctx, cancel := context.WithCancel(ctx)
	stopCloseOnCancel := context.AfterFunc(ctx, func() { conn.Close() }) // interrupts a blocked read
	defer stopCloseOnCancel()
	defer conn.Close()
	var handlers sync.WaitGroup
	defer handlers.Wait()
	defer cancel() // cancels the running handlers before Wait blocks on them

	// The client offers its newest protocol version, and the server replies with the version to use.
	var offered [1]byte
	if _, err := io.ReadFull(conn, offered[:]); err != nil {
		return ignoreClosed(ctx, err)
	}
	if _, err := conn.Write([]byte{min(offered[0], maxProtocolVersion)}); err != nil {
		return ignoreClosed(ctx, err)
	}

	a := &application{Server: s, clientVersion: offered[0], connectedAt: time.Now(),
		sessions: map[uint64]*session{}, secrets: map[uint64]derivedSecret{}}
	a.pairCheckExempt, a.certificatesRead = map[uint64]bool{}, map[pairLabel]*object{}
	var writeMu sync.Mutex
	inFlight := make(chan struct{}, maxRequests)
	for {
		request, readErr := readMessage(conn)
		// An oversized request leaves the connection usable, and handleRequest responds to it with an error.
		if readErr != nil && !errors.Is(readErr, errTooLong) {
			return ignoreClosed(ctx, readErr)
		}
		inFlight <- struct{}{}
		handlers.Go(func() {
			defer func() { <-inFlight }()
			body := a.handleRequest(ctx, request.body, readErr)
			response := appendMessage(nil, message{request.number, body})
			writeMu.Lock()
			defer writeMu.Unlock()
			if _, err := conn.Write(response); err != nil {
				cancel()
			}
		})
	}
}

// ignoreClosed returns nil if the client closed the connection or ctx is done, and err otherwise.
func ignoreClosed(ctx context.Context, err error) error {
	if errors.Is(err, io.EOF) || ctx.Err() != nil {
		return nil
	}
	return err
}
