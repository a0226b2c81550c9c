package decide

import "cmp"

// Verdict returns the result of a Helm command so far, and the reason unless it is Done. digest is that of the
// command's declaration.
func Verdict(s State, pods Pods, digest string) (Phase, string) {
	switch {
	case s.Rollout.Is(pods.Revision, Failed):
		return Failed, "the new pods have failed: " + s.Rollout.Reason + withProblem(pods)
	case s.Declaration.Is(digest, Failed):
		return Failed, s.Declaration.Reason
	case s.Admission != "":
		return Waiting, s.Admission
	case s.Rollout.Is(pods.Revision, Waiting):
		return Waiting, s.Rollout.Reason
	case s.Declaration.Is(digest, Waiting):
		return Waiting, s.Declaration.Reason
	case !s.Rollout.Is(pods.Revision, Done), !s.Declaration.Is(digest, Done), pods.whyNotReady() != "":
		return Waiting, cmp.Or(pods.whyNotReady(), "the manager has not reported yet")
	}
	return Done, ""
}

// Acceptance returns Done if values may take effect, and otherwise the reason. job names the Job that checks them. It
// is empty if that Job is a hook, because the values then exist only after its success.
func (s State) Acceptance(job string) (Phase, string) {
	switch {
	case job == "" || job == s.Accepted:
		return Done, ""
	case s.Refused.Is(job, Failed):
		return Failed, s.Refused.Reason + "; the Job " + job + " has refused the values: apply others, " +
			"or delete it and apply the same"
	}
	return Waiting, "the Job " + job + " has not accepted the values yet: read its log; " +
		"if it has ended, delete it, and apply the chart again"
}

func withProblem(pods Pods) string {
	if why := pods.whyNotReady(); why != "" {
		return "; " + why
	}
	return ""
}

// Retry returns the state with which a Helm command starts: a failed task is tried again. That does not hold for a
// revision that still lacks pods, because each attempt would give it one more.
func Retry(s State, pods Pods) State {
	s.Recovery = Recovery{} // this command makes the request again, if its values ask for that
	if s.Declaration.Phase == Failed {
		s.Declaration = Outcome{}
	}
	if s.Rollout.Phase == Failed && len(pods.Outdated()) == 0 {
		s.Rollout = Outcome{}
	}
	return s
}
