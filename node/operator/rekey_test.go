package operator_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// withOneApprover returns a harness for a cluster whose first operator needs nobody else, and agrees to every prompt.
func withOneApprover(t *testing.T, c *nodetest.Cluster) *replacing {
	config := c.OperatorConfig(0)
	config.Path = filepath.Join(t.TempDir(), "cluster.json")
	config.Confirm = func(context.Context, operator.Question) error { return nil }
	must(t, config.Cluster.Write(config.Path))
	key, err := testage.GenerateIdentity()
	must(t, err)
	return &replacing{
		Cluster: c, t: t, old: c.Members[0], configs: [2]operator.Config{config},
		owner:     api.EscrowPerson{Name: c.Operators[0].Name, Recipient: key.Recipient().String()},
		ownerKeys: (&founder{identity: key}).keys,
	}
}

// carryOutChange plans q, approves the plan and follows it, for at most five minutes.
func carryOutChange(ctx context.Context, op *operator.Operator, q clusterChange, options operator.PlanOptions) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	p, err := op.PlanClusterChange(ctx, q)
	if err == nil {
		err = op.ApprovePlan(ctx, p)
	}
	if err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, options)
}

// followWithKey carries out r.change as the first operator, with their escrow key. progress may be nil.
func (r *replacing) followWithKey(ctx context.Context, progress func(done int, detail string)) error {
	options := operator.PlanOptions{Folder: r.folder(0), EscrowKeys: r.ownerKeys, Progress: progress}
	return carryOutChange(ctx, r.as(0), *r.change, options)
}

// runAlone carries out q as the first operator.
func (r *replacing) runAlone(q clusterChange) error {
	r.change = &q
	return r.follow(r.t.Context(), 0, r.plan)
}

// backupBeforeRekey returns the path at which a plan expects the backup from before the DKEK kcv was replaced.
func (r *replacing) backupBeforeRekey(kcv string) string {
	return filepath.Join(r.folder(0), "before-rekey-"+kcv+".backup")
}

func (r *replacing) wantRekeyAt(step string) {
	r.t.Helper()
	virtualtime.Sleep(5 * time.Second)
	if now := clustertest.RekeyStatus(r.Cluster); now.Step != step {
		r.t.Fatalf("want the step %s: %+v", step, now)
	}
}

func TestASoleCardIsErasedOnlyAfterItsEscrowIsVerified(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{
			Plug:      func(int) nodetest.Opener { return newCurveCard(t) },
			Configure: func(m *nodetest.Member) { configureScratchCard(t, m, "node-0") },
		})
		ctx, r := t.Context(), withOneApprover(t, f.Cluster)
		clustertest.MakeKey(t, r.old, "k")
		former := clustertest.DeviceKCV(t, r.old)
		r.change = &clusterChange{Rekey: true, Escrow: []api.EscrowPerson{r.owner}}
		r.wantRefusal(r.change, "--accept-outage")

		r.change.AcceptOutage = true
		p := r.wantPlan("deal escrow rewrap backup refill drop backup")
		wantWarningLine(t, p, "accepts an outage")
		r.wantStopped(r.runAlone(*r.change), operator.GuardEscrow) // without the escrow key
		r.wantRekeyAt(api.RekeyDone)

		var path string
		away := filepath.Join(t.TempDir(), "away")
		r.wantStopped(r.followWithKey(ctx, func(done int, _ string) {
			if done == 3 && path == "" {
				path = escrowPath(r.folder(0), r.owner.Name)
				must(t, os.Rename(path, away))
			}
		}), operator.GuardEscrow)
		if now := clustertest.DeviceKCV(t, r.old); now != former {
			t.Fatalf("the card has the DKEK %v, although the escrow file is missing", now)
		}
		must(t, os.Rename(away, path))
		must(t, r.followWithKey(ctx, nil))
		must(t, r.runAlone(clusterChange{Retire: true}))
		r.wantRekeyAt(api.RekeyDone)
		clustertest.CheckSignAt(t, r.old, "k")
	})
}

func TestARekeySignsAnOutageOnlyInTheStepsThatCauseIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := withOneApprover(t, nodetest.Start(t, 1))
		clustertest.MakeKey(t, r.Leader(), "k")
		r.change = &clusterChange{Rekey: true}
		if p := r.wantPlan("deal rewrap backup refill drop backup"); strings.Contains(fmt.Sprint(p.Lines), "outage") {
			t.Errorf("an outage was not accepted: %v", p.Lines)
		}
		must(t, r.runAlone(clusterChange{Rekey: true, AcceptOutage: true}))
		list, err := r.as(0).Client().CeremonyList(t.Context(), api.CeremonyListQuery{})
		must(t, err)
		var accepted []string
		for _, c := range list.Ceremonies {
			review, err := r.as(0).Review(t.Context(), c.ID)
			if err == nil && review.Terms.AcceptOutage {
				accepted = append(accepted, c.Kind)
			}
		}
		if !slices.Equal(accepted, []string{"provision", "reshare"}) {
			t.Errorf("an outage is accepted in %v", accepted)
		}
	})
}

// Release 0.8.0 could begin a rekey without a plan.
func TestAPlanFinishesARekeyOfSingleCeremonies(t *testing.T) {
	const rest = "escrow backup refill refill refill drop backup"
	for step, steps := range map[string]string{api.RekeyRewrap: "rewrap " + rest, api.RekeyRefill: rest} {
		t.Run(step, func(t *testing.T) {
			withChange(t, func(t *testing.T, r *replacing) {
				r.exportShares()
				clustertest.RekeyUpTo(r.Cluster, step)
				r.wantRefusal(&clusterChange{Rekey: true}, "needs an escrow")
				check, err := r.as(0).CheckRekey(t.Context(), clusterChange{Rekey: true})
				if must(t, err); (len(check.Obstacles) > 0) != (step == api.RekeyRefill) {
					t.Errorf("without an escrow, the obstacles are %q", check.Obstacles)
				}
				r.change = r.rekeyFor("carol", "dave")
				r.finish(steps)
				r.wantRekeyAt(api.RekeyRetire)
				r.wantShares(2, 3)
			})
		})
	}
}

func TestARekeyIsFinishedWithoutItsPeopleAndByOtherHosts(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.change = r.rekeyFor("carol", "dave")
		r.cancelAfter(r.wantPlan(rekeySteps), 1)
		r.change.Hosts = api.RekeyHosts{Writer: r.Members[2].Name}
		p := r.wantPlan(strings.TrimPrefix(rekeySteps, "deal "))
		if hosts := p.Steps[0].SeesDKEK; hosts[0] != r.Members[2].Name {
			t.Errorf("the keys are rewrapped at %v", hosts)
		}
		r.cancelAfter(p, 2)
		r.change = &clusterChange{Rekey: true}
		r.finish("refill refill refill drop backup")
		r.wantRekeyAt(api.RekeyRetire)
	})
}

func TestARekeyResumesAfterADenialAndAnExpiry(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		const steps = "rewrap refill refill refill drop backup"
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		r.change = &clusterChange{Rekey: true, Expires: 10 * time.Minute}
		p := r.wantPlan(steps)
		r.beginAlone(p)
		review, err := r.as(1).Review(t.Context(), clustertest.RekeyStatus(r.Cluster).Ceremonies[0])
		must(t, err)
		_, err = r.as(1).Deny(t.Context(), review, "not now")
		must(t, err)
		r.configs[0].Confirm = func(context.Context, operator.Question) error { return nil } // to sign a retry
		r.beginAlone(p)
		if open := clustertest.RekeyStatus(r.Cluster).Ceremonies; len(open) != 1 || open[0] == review.Ceremony.ID {
			t.Fatalf("after the denial, the open ceremonies are %v", open)
		}
		virtualtime.Sleep(r.change.Expires)
		if r.finish(steps).ID == p.ID {
			t.Error("an expired plan was resumed")
		}
		r.wantRekeyAt(api.RekeyRetire)
	})
}

func TestAPlanRewrapsAgainAfterARestore(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		c, _ := clustertest.StartBackedUp(t)
		clustertest.RekeyUpTo(c, api.RekeyRewrap)
		backup := clustertest.Backup(t, c)
		must(t, withOneApprover(t, c).runAlone(clusterChange{Rekey: true}))
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members, backup, operator.Restore{AcceptLoss: true})
		r := withOneApprover(t, c)
		r.wantRekeyAt(api.RekeyRewrap)
		must(t, r.runAlone(clusterChange{Rekey: true}))
		r.wantRekeyAt(api.RekeyRetire)
	})
}

func TestTheGuardsOfARekey(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.change = &clusterChange{Rekey: true}
		p, before := r.wantPlan("deal rewrap refill refill refill drop backup"), r.backupBeforeRekey(r.status().DKEK.KCV)
		_, err := r.as(0).Backup(t.Context(), before)
		must(t, err)
		if _, err := r.as(0).Backup(t.Context(), before); err == nil {
			t.Error("a backup was overwritten")
		}
		clustertest.MakeKey(t, r.Leader(), "later")
		r.beginAlone(p)
		_, err = os.Stat(before + ".2")
		must(t, err)
		clustertest.MakeKey(t, r.Leader(), "meanwhile")
		must(t, r.run(p))
		_, err = os.Stat(before + ".3")
		must(t, err)
		r.wantRefusal(&clusterChange{Rekey: true, Reason: "again"}, "is not retired yet")
	})
}

func TestAnObstacleStopsARekeyBeforeItsDeal(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener { return newCurveCard(t) }})
		r, q := withOneApprover(t, f.Cluster), clusterChange{Rekey: true, AcceptOutage: true}
		check, err := r.as(0).CheckRekey(t.Context(), q)
		if err != nil || !strings.Contains(fmt.Sprint(check.Obstacles), "scratch") {
			t.Errorf("without a scratch device: %+v, %v", check, err)
		}
		r.wantStopped(r.runAlone(q), operator.GuardObstacle)
		r.wantRekeyAt(api.RekeyDone)
	})
}

func TestTheGuardsOfARetire(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		ctx, before, early := t.Context(), r.backupBeforeRekey(r.status().DKEK.KCV), filepath.Join(t.TempDir(), "early")
		_, err := r.as(0).Backup(ctx, before+"-away")
		must(t, err)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		r.change = &clusterChange{Retire: true}
		r.wantRefusal(r.change, "the rekey is unfinished")
		_, err = r.as(0).Backup(ctx, early)
		must(t, err)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		virtualtime.Sleep(5 * time.Second)
		_, err = r.as(0).Reshare(ctx, api.ReshareRequest{Retire: r.status().DKEK.Rekey.FormerKCV})
		wantText(t, err, "cannot retire")

		p := r.wantPlan("retire backup")
		_, err = r.as(0).Backup(ctx, before) // it is under the new DKEK
		must(t, err)
		r.wantStopped(r.run(p), operator.GuardBackup)
		must(t, os.Rename(before+"-away", before))
		after := filepath.Join(r.folder(0), fmt.Sprintf("plan-%.8s-step-1.backup", p.ID))
		must(t, os.Rename(early, after))
		r.wantStopped(r.run(p), operator.GuardBackup)
		must(t, os.Remove(after))
		r.finish("retire backup")

		epoch := r.status().DKEK.Epoch
		r.change.Reason = "a node has missed the retirement"
		r.finish("retire backup")
		if r.wantRekeyAt(api.RekeyDone); r.status().DKEK.Epoch != epoch+1 {
			t.Errorf("the epoch has gone from %d to %d", epoch, r.status().DKEK.Epoch)
		}
	})
}

func TestARetireFindsAKeyThatARestoreHasLost(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		c, older := clustertest.StartBackedUp(t)
		clustertest.MakeKey(t, c.Leader(), "lost")
		before := filepath.Join(t.TempDir(), "before")
		_, err := withOneApprover(t, c).as(0).Backup(t.Context(), before)
		must(t, err)
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members, older, operator.Restore{AcceptLoss: true})
		clustertest.RekeyUpTo(c, api.RekeyRetire)
		r := withOneApprover(t, c)
		must(t, os.Rename(before, r.backupBeforeRekey(clustertest.RekeyStatus(c).FormerKCV)))
		r.wantStopped(r.runAlone(clusterChange{Retire: true}), operator.GuardComparison)
		r.change.NoCompare = true
		wantWarningLine(t, r.wantPlan("retire backup"), "a missing key goes undetected")
		must(t, r.runAlone(*r.change))
		r.wantRekeyAt(api.RekeyDone)
	})
}

func TestANewDKEKForFewerHoldersIsShown(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		added := r.addPinned() // the operator cannot tell this from a node that hides a holder
		r.change = &clusterChange{Rekey: true}
		p, err := r.plan()
		must(t, err)
		wantWarningLine(t, p, "member "+added.Name+" gets no share")
		opened, err := r.as(0).Client().DKEKRekey(t.Context(), api.RekeyRequest{Step: api.RekeyDeal})
		must(t, err)
		review, err := r.as(1).Review(t.Context(), opened.ID)
		if must(t, err); !strings.Contains(strings.Join(review.Warnings, " "), "no share goes to "+added.Name) {
			t.Errorf("the approvers of a single ceremony read %q", review.Warnings)
		}
	})
}

func TestAStaleStateEndsNoRekey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := withOneApprover(t, nodetest.Start(t, 2))
		r.Members[1].Close()
		for _, q := range []clusterChange{{Rekey: true}, {Retire: true}} {
			if p, err := r.as(0).PlanClusterChange(t.Context(), q); err == nil {
				t.Errorf("%+v is planned without a quorum: %v", q, p.Steps)
			}
		}
	})
}

func TestARequestThatOnlyFinishedARekeyBeginsTheNextOne(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.change = r.rekeyFor("carol", "dave")
		r.cancelAfter(r.wantPlan(rekeySteps), 3)
		r.change = &clusterChange{Rekey: true}
		r.finish("refill refill refill drop backup")
		r.change = &clusterChange{Retire: true}
		r.finish("retire backup")
		r.wantRefusal(&clusterChange{Rekey: true}, "needs an escrow") // as every new rekey does
	})
}

func TestARekeyContinuesAfterADeviceIsLeftBlank(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.change = r.rekeyFor("carol", "dave")
		r.cancelAfter(r.wantPlan(rekeySteps), 4)
		blank := clustertest.BlankDevice(r.Cluster, r.Members[2])
		virtualtime.Sleep(15 * time.Second)
		opened, err := clustertest.CeremoniesOf(r.Leader().Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: blank.ID()})
		must(t, err)
		r.Approve(opened.ID, 2)
		r.Done(opened.ID)
		virtualtime.Sleep(15 * time.Second)
		r.finish("refill refill drop backup")
		r.wantRekeyAt(api.RekeyRetire)
		r.wantShares(2, 3)
	})
}

func TestARekeyContinuesAfterADamagedVersionIsDestroyed(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		r := withOneApprover(t, f.Cluster)
		clustertest.MakeKey(t, r.old, "k")
		damaged := clustertest.FirstVersion(r.old, "k").Material
		damaged.Blob = slices.Clone(damaged.Blob)
		damaged.Blob[len(damaged.Blob)-1]++
		_, err := clustertest.LocalOf(r.old.Node).ProposeAsSelf(t.Context(),
			&fsm.KeyCreate{Name: "damaged", Type: hsm.ECDSAP256, Usage: fsm.Sign, Material: damaged})
		must(t, err)

		wantText(t, r.runAlone(clusterChange{Rekey: true}), "damaged@1")
		f.Destroy(r.old, "damaged")
		must(t, r.runAlone(clusterChange{Rekey: true}))
		r.wantRekeyAt(api.RekeyRetire)
		clustertest.CheckSignAt(t, r.old, "k")
	})
}

func TestARekeyContinuesAfterItsSharesAreVerifiedInADrill(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var spareIsAway atomic.Bool
		f := clustertest.Start(t, 3, nodetest.Options{
			Plug: func(i int) nodetest.Opener { return map[int]nodetest.Opener{1: newCurveCard(t), 2: newCurveCard(t)}[i] },
			Configure: func(m *nodetest.Member) {
				configureScratchCard(t, m, "node-2")
				if open := m.Config.OpenScratch; open != nil {
					m.Config.OpenScratch = func(ctx context.Context) (hsm.Token, error) {
						if spareIsAway.Load() {
							return hsm.Token{}, hsm.ErrGone
						}
						return open(ctx)
					}
				}
				configureScratchCard(t, m, "node-1")
			},
		})
		r, card := withOneApprover(t, f.Cluster), f.Members[2]
		clustertest.MakeKey(t, r.old, "k")
		spareIsAway.Store(true)
		opened, err := clustertest.CeremoniesOf(r.Leader().Node).OpenRekey(t.Context(), node.CeremonyOptions{})
		must(t, err)
		r.Approve(opened.ID, 1)
		if row := clustertest.AwaitEnd(r.Cluster, opened.ID); row.Outcome != fsm.OutcomeUnproven {
			t.Fatalf("the deal has ended as %s: %s", row.Outcome, row.Detail)
		}

		spareIsAway.Store(false)
		drill, err := r.as(0).Drill(t.Context(), api.DrillRequest{Node: card.Name})
		must(t, err)
		_, err = r.as(0).Wait(t.Context(), drill)
		must(t, err)
		r.wantRekeyAt(api.RekeyRewrap)
		must(t, r.runAlone(clusterChange{Rekey: true, Hosts: api.RekeyHosts{Writer: "node-0", Checker: "node-1"}}))
		r.wantRekeyAt(api.RekeyRetire)
		clustertest.CheckSignAt(t, card, "k")
	})
}
