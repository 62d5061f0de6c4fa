// Package pkcs11 serves a cluster's keys to applications that use PKCS #11. It is for programs that serve
// this protocol themselves, instead of running nodectl agent. Its API is stable.
//
// An application loads the client module of p11-kit, which distributions package. The module connects to
// [Server.Serve] over a socket:
//
//	export P11_KIT_SERVER_ADDRESS=unix:path=/run/app/pkcs11
//	p11tool --provider /usr/lib/x86_64-linux-gnu/pkcs11/p11-kit-client.so --list-all
//
// There is one token. It has each usable version of a key, as a private and a public key with
// the CKA_ID NAME@VERSION. The CKA_LABEL of the newest version is NAME, that of an older one
// NAME@VERSION. A search with NAME alone finds the newest version, and with NAME and an ID
// the version that has this ID. So a program that has a certificate should refer to its key by
// ID, which never changes. If a program makes a key, version 1 keeps the ID and the label
// that the program chose.
//
// A search for all private keys, by their class alone, has each older version a second time
// under its former label, for programs that compare a URI with the list themselves.
//
// The token also has the certificates of its keys. If the custodian is an [agent.Certifier] and an
// [agent.Manager], programs can store and remove them, rename a key, and delete one with the usual wait.
//
// There is no PIN. Any program that can connect may use the keys.
package pkcs11

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
)

// maxRequests is how many requests of one connection are processed at the same time. The next
// one is read when one of these is answered.
const maxRequests = 64

// Config says which keys the token has.
type Config struct {
	Custodian agent.Custodian
	// Cluster is the cluster's ID, or any text that distinguishes the tokens of several
	// clusters. The token's serial number is derived from Cluster and Prefix. Programs store that
	// number, so pass the same text after a rebuild.
	Cluster string
	// Prefix of the names of the keys that the token has, and of those that programs make.
	Prefix string
	// Certificates is a folder with files of certificates, PEM or DER, which the token has in
	// addition to their keys; empty for none. A new file is seen within seconds.
	Certificates string
	// Origin, if set, replaces Cluster and Prefix, and has further certificates. Custodian must then
	// have only the keys of that prefix, unless Prefix is set to it too.
	Origin Origin
	// Report, if set, is called for each use of a key, and for each refusal with its reason.
	// operation is a function of PKCS #11, such as "C_Sign", or "certificates". subject is
	// NAME@VERSION, a file, or empty. Report is called concurrently.
	Report func(operation, subject string, err error)
	// KeepKeys makes C_DestroyObject refuse the cluster's private and secret keys, even if the custodian may delete them.
	KeepKeys bool
}

func (c *Config) report(operation, subject string, err error) {
	if c.Report != nil {
		c.Report(operation, subject, err)
	}
}

// Server serves one token to any number of applications.
type Server struct {
	config           Config
	token            *token
	uncertainCreates *sync.Map // by the result of nameFor: the name of a key that a failed request may have made
}

// New returns a server. It does not call the cluster yet.
func New(config Config) (*Server, error) {
	if config.Custodian == nil {
		return nil, errors.New("pkcs11: a custodian is needed")
	}
	return &Server{config: config, token: newToken(config), uncertainCreates: new(sync.Map)}, nil
}

// WithReport returns a server of the same token that reports the calls of its applications to report
// instead of [Config.Report]. With one for each connection, a log can name the application.
func (s *Server) WithReport(report func(operation, subject string, err error)) *Server {
	other := *s
	other.config.Report = report
	return &other
}

// Serve answers one application until it disconnects or ctx ends, and closes the connection.
// That is a net.Conn, or the two pipes of a process that p11-kit has started. Serve may be
// called for any number of applications at the same time.
func (s *Server) Serve(ctx context.Context, conn io.ReadWriteCloser) error {
	ctx, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	defer conn.Close()
	var handlers sync.WaitGroup
	defer handlers.Wait()
	defer cancel() // ends the calls that are still running

	var offered [1]byte
	if _, err := io.ReadFull(conn, offered[:]); err != nil {
		return ignoreClosed(ctx, err)
	}
	if _, err := conn.Write([]byte{min(offered[0], maxProtocolVersion)}); err != nil {
		return ignoreClosed(ctx, err)
	}
	a := &application{Server: s, clientVersion: offered[0], connected: time.Now(), sessions: map[uint64]*session{}, secrets: map[uint64]derivedSecret{}}
	a.pairExempt, a.certificatesRead = map[uint64]bool{}, map[pairLabel]*object{}
	var writeMu sync.Mutex
	inFlight := make(chan struct{}, maxRequests)
	for {
		request, err := readMessage(conn)
		if err != nil && !errors.Is(err, errTooLong) {
			return ignoreClosed(ctx, err)
		}
		inFlight <- struct{}{}
		handlers.Go(func() {
			defer func() { <-inFlight }()
			response := appendMessage(nil, message{request.number, a.handleRequest(ctx, request.body, err)})
			writeMu.Lock()
			defer writeMu.Unlock()
			if _, err := conn.Write(response); err != nil {
				cancel()
			}
		})
	}
}

// ignoreClosed returns nil for a connection that either side closed, and the error for one that
// broke.
func ignoreClosed(ctx context.Context, err error) error {
	if errors.Is(err, io.EOF) || ctx.Err() != nil {
		return nil
	}
	return err
}
