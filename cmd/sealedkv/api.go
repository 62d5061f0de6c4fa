package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/raftfsm"
)

// maxValue is the maximum size of a value in bytes. Each value is stored in a single log entry.
const maxValue = 1 << 20

// serve serves the HTTP API until ctx is done, the server fails, or the custodian (this process's embedded node) stops
// permanently. A leader cannot decrypt without its custodian, so the process then exits and lets another one lead.
func serve(ctx context.Context, c config, handler http.Handler, custodian *node.Node) error {
	listener, err := net.Listen("tcp", net.JoinHostPort(c.peers[c.name], apiPort))
	if err != nil {
		return err
	}
	server := &http.Server{Handler: handler, ReadTimeout: time.Minute}
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(listener) }()
	select {
	case <-ctx.Done():
	case <-custodian.Done():
		err = custodian.Err()
	case err = <-failed:
	}
	shutdownCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), raftTimeout)
	defer cancel()
	return errors.Join(err, server.Shutdown(shutdownCtx))
}

// newHandler returns the HTTP API. The /values routes read and write the database. The other routes maintain it through
// keys, which holds the data keys that encrypt the values. The data keys are in turn wrapped under custodianKey.
func newHandler(c config, d *database, keys *raftfsm.FSM) http.Handler {
	routes := map[string]func(http.ResponseWriter, *http.Request) error{
		"PUT /values/{name}": func(w http.ResponseWriter, r *http.Request) error {
			value, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxValue))
			if err != nil {
				return fmt.Errorf("cannot read the value (the limit is %d bytes): %w", maxValue, err)
			}
			return d.put(r.Context(), r.PathValue("name"), value)
		},
		"GET /values/{name}": func(w http.ResponseWriter, r *http.Request) error {
			value, err := d.get(r.Context(), r.PathValue("name"))
			if err == nil {
				w.Header().Set("Content-Type", "application/octet-stream")
				w.Write(value)
			}
			return err
		},
		"DELETE /values/{name}": func(w http.ResponseWriter, r *http.Request) error {
			return d.delete(r.Context(), r.PathValue("name"))
		},
		"GET /values/{$}": func(w http.ResponseWriter, r *http.Request) error {
			names, err := d.names(r.Context())
			if err == nil {
				io.WriteString(w, strings.Join(append(names, ""), "\n"))
			}
			return err
		},
		"GET /backup": func(w http.ResponseWriter, r *http.Request) error { return keys.Backup(r.Context(), w) },
		"PUT /backup": func(w http.ResponseWriter, r *http.Request) error {
			return keys.RestoreBackup(r.Context(), r.Body)
		},
		// Unlike PUT /backup, this route does not restore the custodians' state, so it also works in a new cluster.
		"PUT /rows": func(w http.ResponseWriter, r *http.Request) error {
			options := raftfsm.LoadOptions{SkipDestroyed: r.URL.Query().Get("skip") == "destroyed"}
			skipped, err := keys.LoadBackupWith(r.Context(), r.Body, options)
			if errors.Is(err, raftfsm.ErrVersionDestroyed) {
				return fmt.Errorf("%w: use /rows?skip=destroyed", err)
			}
			if err == nil && skipped > 0 {
				fmt.Fprintf(w, "warning: %d data keys were skipped, and any values under them are lost\n", skipped)
			}
			return err
		},
		"POST /rewrap": func(w http.ResponseWriter, r *http.Request) error {
			count, err := keys.Rewrap(r.Context())
			if err != nil && !errors.Is(err, raftfsm.ErrVersionDestroyed) {
				return err
			}
			fmt.Fprintf(w, "%d data keys are wrapped under the newest version of %s\n", count, custodianKey)
			if err != nil { // a retry could not rewrap the others
				fmt.Fprintln(w, "warning:", err)
			}
			return nil
		},
	}
	mux := http.NewServeMux()
	for pattern, handle := range routes {
		mux.HandleFunc(pattern, leaderOnly(c, d.log, handle))
	}
	return mux
}

// leaderOnly returns a handler that calls handle if this process is the leader. Otherwise the handler redirects the
// client to the leader, or responds with status 503 if no leader is known.
func leaderOnly(c config, log *replicatedLog, handle func(http.ResponseWriter, *http.Request) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		switch leader := log.leader(); leader {
		case c.name:
			err := handle(w, r)
			// ErrNotFound means that custodianKey does not exist. Suggest creating it, unless the request loads a
			// backup, which a new key could not decrypt.
			if errors.Is(err, node.ErrNotFound) && r.URL.Path != "/rows" {
				err = fmt.Errorf("%w: to create the key, run "+
					"nodectl key create %s --type aes-256 --usage encrypt,decrypt", err, custodianKey)
			}
			if err != nil {
				http.Error(w, err.Error(), statusOf(err))
			}
		case "":
			http.Error(w, "no leader: a majority of the sealedkv processes must be running and connected",
				http.StatusServiceUnavailable)
		default:
			http.Redirect(w, r, "http://"+net.JoinHostPort(c.peers[leader], apiPort)+r.URL.RequestURI(),
				http.StatusTemporaryRedirect)
		}
	}
}

func statusOf(err error) int {
	var tooLong *http.MaxBytesError
	switch {
	case errors.Is(err, errNoValue):
		return http.StatusNotFound
	case errors.Is(err, raftfsm.ErrOtherCluster), errors.Is(err, raftfsm.ErrVersionDestroyed):
		return http.StatusConflict
	case errors.As(err, &tooLong):
		return http.StatusRequestEntityTooLarge
	}
	return http.StatusServiceUnavailable // the client may retry; a failed put or delete may still be committed
}
