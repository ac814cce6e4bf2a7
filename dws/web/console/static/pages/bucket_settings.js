// The dialogs that create a bucket and change its visibility, quota and history.

import {patch, post} from "../api.js";
import {dws, periodArgument} from "../commands.js";
import {consent} from "../consent.js";
import {openDialog} from "../dialog.js";
import {planOf} from "../plan.js";
import {checkbox, el, field, fill, input, message, reportChange, select} from "../ui.js";
import {DAY_S, period} from "../wording.js";

const UNITS = {TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20};
const QUOTA_FORMAT = new Intl.NumberFormat("en", {maximumSignificantDigits: 6, useGrouping: false});
const PERIODS = [0, ...[1, 7, 30, 90, 365].map(days => days * DAY_S), "forever"];
const NEW_BUCKET = {public: false, quota_bytes: null, history_s: "default"};

const length = historyS => ({default: -1, forever: Infinity})[historyS] ?? historyS;
const historyLabel = historyS => ({default: "the cluster's default", 0: "off"})[historyS] ?? period(historyS);

// Return the form's controls, and functions for the settings that the user has changed and for their flags.
function settingsForm(bucket) {
  const isPublic = select("public", [["false", "Private: reading needs a key"], ["true", "Public: anyone can read it"]], String(bucket.public));
  const shownUnit = bucket.quota_bytes ? Object.keys(UNITS).find(each => bucket.quota_bytes >= UNITS[each]) ?? "MiB" : "GiB";
  const shownQuota = bucket.quota_bytes ? QUOTA_FORMAT.format(bucket.quota_bytes / UNITS[shownUnit]) : "";
  // A field of type "number" drops a comma as it is typed, so that 0,5 becomes 5.
  const quota = input("quota", {pattern: " *\\d*\\.?\\d+ *", title: "A number without commas, such as 1500 or 0.5", value: shownQuota});
  const unit = select("unit", Object.keys(UNITS).reverse().map(each => [each, each]), shownUnit);
  const periods = [...new Set([...PERIODS, bucket.history_s])].sort((a, b) => length(a) - length(b));
  const history = select("history", periods.map(each => [each, historyLabel(each)]), bucket.history_s);
  const changes = () => ({
    ...isPublic.value !== String(bucket.public) && {public: isPublic.value === "true"},
    ...(quota.value !== shownQuota || (quota.value && unit.value !== shownUnit)) && {quota_bytes: Math.ceil(quota.value * UNITS[unit.value])},
    ...history.value !== String(bucket.history_s) && {history_s: history.value === "forever" ? "forever" : Number(history.value)},
  });
  const flags = (changed = changes()) => [
    "public" in changed && (changed.public ? "--public" : "--private"),
    "quota_bytes" in changed && ["--quota", changed.quota_bytes ? `${Number(quota.value)}${unit.value}` : "none"],
    "history_s" in changed && ["--history", periodArgument(changed.history_s)],
  ];
  const controls = [
    field("Visibility", isPublic, "A domain publishes its site even in a private bucket."),
    el("div", {class: "inline"}, field("Quota (empty for none)", quota), field("Unit", unit)),
    field("History", history, "How long replaced and deleted files can be restored. They count towards the quota."),
  ];
  return {controls, history, changes, flags};
}

export function newBucketDialog() {
  const name = input("name", {required: true}), form = settingsForm(NEW_BUCKET), asking = consent("allow_public");
  const line = () => dws("bucket", "create", name.value.trim() || "NAME", form.flags());
  openDialog("Create a bucket", {
    body: [field("Name", name, "3 to 63 lowercase letters, digits, hyphens and dots."), form.controls, asking.box], line, submit: "Create",
    run: async () => {
      // The visibility is always sent, because an existing folder of this name would otherwise keep its own.
      const bucket = await asking.run(answer => post("buckets", {name: name.value, public: false, ...form.changes(), ...answer}));
      reportChange(`Created the bucket ${bucket.name}.`, {line: line()});
    },
  });
}

export function bucketSettingsDialog(bucket) {
  const form = settingsForm(bucket), purge = el("div", {hidden: true}), hasChanges = () => Object.keys(form.changes()).length > 0;
  const plan = planOf(more => patch("buckets", {name: bucket.path, seen: bucket.seen, ...form.changes(), ...more}), () => hasChanges() && form.changes());
  const line = () => dws("bucket", "set", form.flags(), plan.flags(), bucket.name.startsWith("-") ? bucket.path : bucket.name);
  form.history.onchange = () => {
    const historyS = form.changes().history_s;
    const deleted = historyS ? `the versions that were replaced or deleted more than ${period(historyS)} ago` : "all earlier versions";
    const agreed = input("purge", {type: "checkbox", required: true});
    purge.hidden = !(length(historyS) < length(bucket.history_s));
    fill(purge, !purge.hidden && message("warn", checkbox(`Delete ${deleted}. This cannot be undone.`, agreed)));
  };
  openDialog(`Settings of ${bucket.name}`, {
    body: [form.controls, purge], plan, line, submit: "Save",
    run: async () => {
      if (!hasChanges()) return;
      await plan.run();
      reportChange(`Changed the settings of ${bucket.name}.`, {line: line()});
    },
  });
}
