package api

// The names of the routes for plans.
const (
	PlanList = "plan.list"
	PlanShow = "plan.show"
	PlanPost = "plan.post"
)

// planRoutes returns the routes through which operators and approvers exchange plans and progress reports. A plan's
// document is its signed list of steps. The node only relays plans, so callers must verify them. See [Route] for the
// fields.
func planRoutes() []Route {
	return []Route{
		{Name: PlanList, Method: get, Path: "/v1/plans", Who: append(readerRoles(), Approver), Response: PostedPlans{},
			Doing: "listing plans",
			Doc: "Lists the plans in this node's memory, without their documents. " +
				"Approvers see only plans that need their approval."},
		{Name: PlanShow, Method: get, Path: "/v1/plan", Who: append(readerRoles(), Approver),
			Query: PlanQuery{}, Response: PostedPlan{}, Doing: "fetching the plan",
			Doc: "Returns one plan with its signed document, which the caller must verify."},
		{Name: PlanPost, Method: post, Path: "/v1/plans", Who: append(operatorRoles(), Approver),
			Request: PlanPostRequest{}, Response: PostedPlan{}, Doing: "posting the plan",
			Doc: "Publishes a plan and the caller's progress on this node, so that others can fetch them. " +
				"The node stores both in memory only, and does not act on them."},
	}
}
