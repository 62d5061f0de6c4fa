package proctest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// RouteCommand is the name with which a test program calls a single route that nodectl calls only as a step of a plan.
// It serves tests that merely need a cluster, or whose subject is one ceremony. It accepts the global flags and the
// environment of nodectl, so a script can run "exec route --addr $SOCKET init --operator alice.person".
const RouteCommand = "route"

// RouteMain is the main function of [RouteCommand]. It ends the process.
func RouteMain() {
	os.Exit(RunRoute(context.Background(), os.Args[1:], cli.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr},
		os.Getenv))
}

// RunRoute runs a command line of [RouteCommand] in this process, and returns the exit code.
func RunRoute(ctx context.Context, args []string, streams cli.Streams, getenv func(string) string) int {
	a := &cli.App{Streams: streams, Getenv: getenv, Commands: func(a *cli.App, root *cobra.Command) {
		a.OfferApproval = approvecmd.OfferApproval
		root.AddCommand(initRoute(a), tokenRoute(a), joinRoute(a), createRoute(a))
		root.AddCommand(importRoute(a), reshareRoute(a))
	}}
	return a.Run(ctx, args)
}

// Route runs [RouteCommand] as alice and returns its output. With a node it uses that node's socket.
func (p *Cluster) Route(at *Node, args ...string) string {
	p.T.Helper()
	code, out, stderr := p.TryRoute(at, args...)
	if code != 0 {
		p.T.Fatalf("route %s: exit %d\n%s%s", strings.Join(args, " "), code, out, stderr)
	}
	return out
}

// TryRoute is Route for calls that may fail. It also returns stderr.
func (p *Cluster) TryRoute(at *Node, args ...string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	env := p.environment(at)
	code = RunRoute(p.T.Context(), args, cli.Streams{In: strings.NewReader(""), Out: &out, Err: &errs},
		func(name string) string { return env[name] })
	p.output.keep(errs.String()) // stdout may be a join token
	return code, out.String(), errs.String()
}

// initRoute creates a cluster over a node's socket, and writes the cluster file.
func initRoute(a *cli.App) *cobra.Command {
	var request api.InitRequest
	var operators []string
	var out string
	c := &cobra.Command{Use: "init", Args: cobra.NoArgs, RunE: func(c *cobra.Command, _ []string) (err error) {
		if request.Operators, err = a.ReadOperators(c.Context(), operators); err != nil {
			return err
		}
		var response api.InitResponse
		if err := callSocket(c.Context(), a, api.ClusterInit, request, &response); err != nil {
			return err
		}
		file := client.ClusterFile{
			Format: client.ClusterFormat, Cluster: response.Cluster, Operators: &response.Operators,
		}
		if out == "" {
			out = a.ClusterPath()
		}
		if err := os.MkdirAll(filepath.Dir(out), 0o700); err != nil {
			return err
		}
		return file.Write(out)
	}}
	c.Flags().StringArrayVar(&operators, "operator", nil, "")
	c.Flags().IntVar(&request.Approvals, "approvals", 1, "")
	c.Flags().StringVar(&request.Name, "name", "keycustodian", "")
	c.Flags().StringVar(&out, "out", "", "")
	return c
}

// tokenRoute registers a join token, and prints it.
func tokenRoute(a *cli.App) *cobra.Command {
	var name, via string
	c := &cobra.Command{Use: "token", Args: cobra.NoArgs, RunE: func(c *cobra.Command, _ []string) error {
		return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
			text, _, err := s.Operator().CreateJoinToken(ctx, api.TokenCreateRequest{Name: name}, via)
			if err == nil {
				fmt.Fprintln(a.Out, text)
			}
			return err
		})
	}}
	c.Flags().StringVar(&name, "name", "", "")
	c.Flags().StringVar(&via, "via", "", "")
	return a.WithDualControl(c)
}

// joinRoute sends the join token in a file to a node's socket, and prints the response as JSON.
func joinRoute(a *cli.App) *cobra.Command {
	return &cobra.Command{Use: "join", Args: cobra.ExactArgs(1), RunE: func(c *cobra.Command, args []string) error {
		token, err := os.ReadFile(args[0])
		if err != nil {
			return err
		}
		request := api.JoinRequest{Token: string(token)}
		var response api.JoinResponse
		if err := callSocket(c.Context(), a, api.ClusterJoin, request, &response); err != nil {
			return err
		}
		return json.NewEncoder(a.Out).Encode(response)
	}}
}

// createRoute opens the ceremony that generates the DKEK.
func createRoute(a *cli.App) *cobra.Command {
	var flags approvecmd.CeremonyFlags
	c := &cobra.Command{Use: "create", Args: cobra.NoArgs, RunE: func(c *cobra.Command, _ []string) error {
		request := api.CreateDKEKRequest{CeremonyTerms: flags.Terms()}
		return approvecmd.RunCeremony(a, c, flags, (*operator.Operator).CreateDKEK, request)
	}}
	flags.Register(c)
	return c
}

func callSocket(ctx context.Context, a *cli.App, route string, request, response any) error {
	socket, err := a.SocketClient()
	if err != nil {
		return err
	}
	defer socket.Close()
	_, err = socket.Do(ctx, route, request, response)
	return err
}
