package dkekcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/retry"
	"github.com/keycustodian/keycustodian/internal/safety"
	"github.com/keycustodian/keycustodian/internal/trust"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func dkekRekey(a *cli.App) *cobra.Command {
	r := rekeyer{flags: ceremonycmd.CeremonyFlags{WaitsByDefault: true}}
	var check bool
	c := &cobra.Command{
		Use: "rekey [--check | --before FILE]", Short: "replace the DKEK, or go on with that", Args: cobra.NoArgs,
		Long: `Replaces the DKEK, after a theft or on schedule. Every key stays as it is. The command
does the step that is due, then the next one. It can be stopped and run again at any
time. Each ceremony needs its approvals.

  1. deal    the holders deal a new DKEK. This cannot be taken back
  2. rewrap  two hosts wrap every key under it. They see both DKEKs and every key
  3. refill  each device gets it: software devices together, the others one by one
  4. drop    the leader drops the keys as the former DKEK wrapped them
  5. retire  much later, with nodectl dkek reshare --retire

No key can be made from the end of step 1 until enough devices are refilled. To begin,
give --before FILE: the command writes a backup there, which step 5 needs. A card or
token is erased in step 3, and needs its SO-PIN (so-pin-source, or device enter so-pin).
Other devices serve its keys meanwhile. If none can, the nodes demand --accept-outage.

Whoever has the former DKEK and an old backup or disk keeps the keys of that time: after
a theft, rotate the keys of nodectl key list --older. See docs/rekey.md.`,
		Example: `  nodectl dkek rekey --check
  nodectl dkek rekey --before before.backup --reason "a card was stolen"
  nodectl dkek rekey --writer node-1 --checker node-2`,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := r.flags.Validate(); err != nil {
				return err
			}
			if r.acceptOutage {
				r.flags.Reason = strings.TrimSpace(api.OutageAccepted + " " + r.flags.Reason)
			}
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				if r.session = s; check {
					return r.showCheck(ctx)
				}
				return r.run(ctx)
			})
		},
	}
	c.Flags().BoolVar(&check, "check", false, "only say what would block it; this changes nothing but scratch devices")
	c.Flags().StringVar(&r.before, "before", "", "begin a rekey, and first write a backup to this `FILE`")
	c.Flags().StringVar(&r.hosts.Writer, "writer", "", "`NODE` whose host rewraps the keys; else one with a software device")
	c.Flags().StringVar(&r.hosts.Checker, "checker", "", "`NODE` whose host checks that; else one with a software device")
	c.Flags().BoolVar(&r.withoutEscrow, "without-escrow", false, "refill the devices although only the former DKEK has an escrow or share files")
	c.Flags().BoolVar(&r.acceptOutage, "accept-outage", false, "erase a card or token even if no other device serves its keys meanwhile")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	r.flags.Add(c)
	return c
}

// rekeyer does the steps of a rekey.
type rekeyer struct {
	session       *cli.Session
	flags         ceremonycmd.CeremonyFlags
	before        string
	hosts         api.RekeyHosts
	withoutEscrow bool
	acceptOutage  bool
	confirmed     api.RekeyHosts // the hosts that the caller has agreed to
}

func (r *rekeyer) status(ctx context.Context) (st api.Status, err error) {
	if err = r.session.Wait(ctx, api.ClusterStatus, nil, &st); err == nil && st.DKEK.Rekey == nil {
		st.DKEK.Rekey = &api.Rekey{Step: api.RekeyDone, Todo: "the DKEK was never replaced"}
	}
	return st, err
}

// check asks what would block the rekey, with the flags that were given.
func (r *rekeyer) check(ctx context.Context, now *api.Rekey) (found api.RekeyCheck, err error) {
	err = r.session.Call(ctx, api.DKEKRekeyCheck, r.hosts, &found)
	if retry.IsUnknownRoute(err) {
		return found, cli.Hint("upgrade every member first: docs/upgrade.md", errors.New("the node that answers is too old to replace the DKEK"))
	}
	if r.acceptOutage {
		found.Obstacles = slices.DeleteFunc(found.Obstacles, func(text string) bool { return slices.Contains(found.Outages, text) })
		found.Warnings, found.Outages = append(found.Warnings, found.Outages...), nil
	}
	if at := slices.Index(found.Warnings, safety.EscrowStop); at >= 0 && (r.withoutEscrow || r.stopsForEscrow(now)) {
		if found.Warnings = slices.Delete(found.Warnings, at, at+1); !r.withoutEscrow {
			found.Obstacles = append(found.Obstacles, safety.EscrowStop)
		}
	}
	if err == nil && len(found.Obstacles) > 0 {
		err = cli.Hint("nothing was changed: do what that says, and run this again", errors.New("the rekey is blocked: "+strings.Join(found.Obstacles, "; ")))
	}
	return found, err
}

func (r *rekeyer) sayWarnings(found api.RekeyCheck) {
	for _, warning := range found.Warnings {
		r.session.App.Say("warning: %s", warning)
	}
}

func (r *rekeyer) showCheck(ctx context.Context) error {
	st, err := r.status(ctx)
	if err != nil {
		return err
	}
	found, blocked := r.check(ctx, st.DKEK.Rekey)
	if blocked != nil && len(found.Obstacles) == 0 {
		return blocked
	}
	r.sayWarnings(found)
	err = r.session.App.Show(found, func(w io.Writer) {
		if st.DKEK.Rekey.Step != api.RekeyDone {
			showRekey(w, st.DKEK.Rekey)
		}
		if found.Writer != "" {
			cli.Row(w, "keys are rewrapped by", hostsText(found.RekeyHosts))
		}
		for _, obstacle := range found.Obstacles {
			cli.Row(w, "obstacle", obstacle)
		}
		if blocked == nil {
			cli.Row(w, "obstacles", "none")
		}
	})
	if blocked != nil {
		return cli.Hint("do what is listed, and check again", fmt.Errorf("%s the rekey", words.Count(len(found.Obstacles), "thing blocks", "things block")))
	}
	return err
}

func hostsText(h api.RekeyHosts) string {
	return strings.TrimSuffix(h.Writer+" and "+h.Checker, " and ")
}

// exposure says what the hosts of a rewrap see.
func exposure(h api.RekeyHosts) string { return hostsText(h) + " will see both DKEKs and every key" }

// run does the steps that are due, up to the drop.
func (r *rekeyer) run(ctx context.Context) error {
	steps := map[string]func(context.Context, api.Status) error{
		api.RekeyDeal: r.awaitDrills, api.RekeyRewrap: r.rewrap, api.RekeyRefill: r.refill, api.RekeyDrop: r.awaitDrop,
	}
	if r.before != "" {
		steps[api.RekeyDone] = r.deal
	}
	for acted := false; ; acted = true {
		st, err := r.status(ctx)
		if err != nil {
			return err
		}
		now := st.DKEK.Rekey
		if !acted {
			if err := r.checkBefore(now); err != nil {
				return err
			}
		}
		step := steps[now.Step]
		if delete(steps, api.RekeyDone); step == nil || acted && !r.flags.Waits() {
			if now.Step == api.RekeyDone && !acted {
				r.session.App.Say("no rekey is under way; to begin one: nodectl dkek rekey --before FILE")
				r.warnOfFailedDeal(ctx)
			}
			return r.session.App.Show(now, func(w io.Writer) { showRekey(w, now) })
		}
		if at := slices.Index(st.Topics, api.TopicLost); at >= 0 && at < len(st.Warnings) {
			return cli.Hint("do what that says", errors.New("the rekey is blocked: "+st.Warnings[at]))
		}
		if now.Step != api.RekeyDone {
			r.session.App.Say("step %d of 5: %s", now.Number, now.Step)
		}
		if len(now.Ceremonies) > 0 {
			step = r.followOpen
		}
		if err := step(ctx, st); err != nil {
			return err
		}
	}
}

// followOpen waits for the ceremonies that an earlier run has opened.
func (r *rekeyer) followOpen(ctx context.Context, st api.Status) error {
	for _, id := range st.DKEK.Rekey.Ceremonies {
		c, err := ceremonycmd.FindCeremony(ctx, r.session, id)
		if err != nil {
			return err
		}
		if err := r.checkHosts(ctx, c); err != nil {
			return err
		}
		if c.State == api.CeremonyOpen {
			r.session.App.Say("ceremony %s has %d of %s: operators run nodectl ceremony approve %[1]s", id, len(c.Approvals), words.Count(c.Needed, "approval"))
		}
		if err := r.follow(ctx, c); err != nil {
			return err
		}
	}
	return nil
}

// checkHosts refuses to follow a rewrap at other hosts than the caller has named.
func (r *rekeyer) checkHosts(ctx context.Context, c api.Ceremony) error {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || o.Rewrap == nil {
		return err
	}
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return err
	}
	for _, host := range recipients {
		role, named := "checker", r.hosts.Checker
		if host.Node.Node == o.Rewrap.Writer {
			role, named = "writer", r.hosts.Writer
		}
		if named == "" {
			continue
		}
		if m, err := r.session.Member(ctx, named); err != nil {
			return err
		} else if m.ID != host.Node.Node.String() {
			return cli.Hint("end it first: nodectl ceremony deny "+c.ID, fmt.Errorf("a rewrap is open, and its %s is not %s", role, m.Name))
		}
	}
	return nil
}

func (r *rekeyer) follow(ctx context.Context, c api.Ceremony) error {
	if !r.flags.Waits() {
		return nil
	}
	c, err := r.session.Operator().Wait(ctx, c)
	switch {
	case err != nil && ctx.Err() != nil:
		return cli.Hint("the ceremony goes on without you: run nodectl dkek rekey again", ctx.Err())
	case err != nil && c.State == api.CeremonyFailed:
		return cli.Hint(afterFailure(c), err)
	}
	return err
}

func (r *rekeyer) open(ctx context.Context, request api.RekeyRequest, now api.DKEK) error {
	c, err := r.flags.Operator(r.session).OpenRekey(ctx, request, now)
	if err != nil {
		return err
	}
	return r.follow(ctx, c)
}

func (r *rekeyer) deal(ctx context.Context, st api.Status) error {
	found, err := r.check(ctx, st.DKEK.Rekey)
	if err != nil {
		return err
	}
	r.sayWarnings(found)
	what := fmt.Sprintf("the DKEK %s is replaced, which cannot be taken back; no key can be made until devices have the new one; %s",
		st.DKEK.KCV, exposure(found.RekeyHosts))
	if err := r.session.App.Confirm(ctx, what); err != nil {
		return err
	}
	r.confirmed = found.RekeyHosts
	if err := r.writeBefore(ctx, st); err != nil {
		return err
	}
	r.session.App.Say("step 1 of 5: %s", api.RekeyDeal)
	return r.open(ctx, api.RekeyRequest{Step: api.RekeyDeal, CeremonyTerms: r.flags.Terms()}, st.DKEK)
}

// awaitDrills is the step of a new DKEK that not all holders could prove.
func (r *rekeyer) awaitDrills(_ context.Context, st api.Status) error {
	return cli.Hint("run nodectl dkek drill --node NODE for each holder with a scratch device, then this again",
		fmt.Errorf("the new DKEK of epoch %d waits for its proof", st.DKEK.Unproven))
}

func (r *rekeyer) rewrap(ctx context.Context, st api.Status) error {
	found, err := r.check(ctx, st.DKEK.Rekey)
	if err != nil {
		return err
	}
	if err := r.completeBefore(ctx, st); err != nil {
		return err
	}
	var hosts []api.Endpoint
	named := true
	for _, host := range [][2]string{{r.hosts.Writer, found.Writer}, {r.hosts.Checker, found.Checker}} {
		if host[1] == "" {
			continue
		}
		m, err := r.session.Member(ctx, cmp.Or(host[0], host[1]))
		if err != nil {
			return err
		}
		hosts, named = append(hosts, m), named && host[0] != ""
	}
	if len(hosts) == 0 {
		return nil // another run has done it
	}
	if !named && found.RekeyHosts != r.confirmed {
		if err := r.session.App.Confirm(ctx, exposure(found.RekeyHosts)); err != nil {
			return err
		}
	}
	request := api.RekeyRequest{Step: api.RekeyRewrap, RekeyHosts: api.RekeyHosts{Writer: hosts[0].ID}, CeremonyTerms: r.flags.Terms()}
	if len(hosts) > 1 {
		request.Checker = hosts[1].ID
	}
	return r.open(ctx, request, st.DKEK)
}

// awaitDrop shows the progress of the leader until it has dropped the former blobs.
func (r *rekeyer) awaitDrop(ctx context.Context, _ api.Status) error {
	return r.poll(ctx, "the leader drops nothing while a device is being filled, or too few holders answer", func(st api.Status) (string, error) {
		if now := st.DKEK.Rekey; now.Step == api.RekeyDrop {
			return fmt.Sprintf("dropping the former wrapped keys: %d left", now.FormerBlobs), nil
		}
		return "", nil
	})
}

// stallTime is how long a rekey waits for work of the nodes that shows no progress.
const stallTime = 2 * time.Minute

// poll shows what progress says about the status, until that is nothing. stalled is the hint if it does not change.
func (r *rekeyer) poll(ctx context.Context, stalled string, progress func(api.Status) (string, error)) error {
	line := r.session.App.ProgressLine()
	defer line.End()
	for last, changed, pause := "", time.Now(), 50*time.Millisecond; r.flags.Waits(); pause = min(2*pause, time.Second) {
		text := "waiting for a node that answers"
		st, err := r.status(ctx)
		if err == nil {
			if text, err = progress(st); text == "" || err != nil {
				return err
			}
		} else if !retry.IsTransient(err) {
			return err
		}
		if line.Show(text); text != last {
			last, changed = text, time.Now()
		} else if time.Since(changed) > stallTime {
			return cli.Hint(stalled+": see nodectl cluster status, and run this again", fmt.Errorf("no progress for %s: %s", words.Duration(stallTime), text))
		}
		if err := retry.Pause(ctx, pause); err != nil {
			return err
		}
	}
	return nil
}

// showRekey shows how far a rekey is. r may be nil.
func showRekey(w io.Writer, r *api.Rekey) {
	switch {
	case r == nil:
		return
	case r.Number > 0:
		cli.Row(w, "rekey", fmt.Sprintf("step %d of 5 is due: %s", r.Number, r.Step))
	case r.ReplacedAt != nil:
		cli.Row(w, "rekey", "done")
	default:
		cli.Row(w, "rekey", "none")
		return
	}
	if r.ReplacedAt != nil {
		former := fmt.Sprintf("KCV %s, replaced %s", r.FormerKCV, words.Time(*r.ReplacedAt))
		if r.FormerThreshold > 0 {
			former += fmt.Sprintf(", any %d of %s", r.FormerThreshold, strings.Join(r.FormerHolders, ", "))
		}
		cli.Row(w, "  former DKEK", former)
	}
	if r.NotRewrapped > 0 {
		cli.Row(w, "  not rewrapped", words.Count(r.NotRewrapped, "key version"))
	}
	if len(r.NotRefilled) > 0 {
		cli.Row(w, "  not refilled", strings.Join(r.NotRefilled, ", "))
	}
	cli.Row(w, "  now", r.Todo)
}
