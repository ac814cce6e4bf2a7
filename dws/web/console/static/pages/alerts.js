// The receivers to which the cluster sends its problems.

import {post, remove} from "../api.js";
import {dws} from "../commands.js";
import {openDialog} from "../dialog.js";
import {BUTTONS, DATE, loader, table} from "../lists.js";
import {live} from "../live.js";
import {actions, button, card, checkbox, command, el, field, input, message, pill, reportChange, sub, text} from "../ui.js";
import {date} from "../wording.js";

const COLUMNS = ["Receiver", "Gets", "State", ["Last sent", DATE], BUTTONS];
const TONES = {ok: "good", failing: "bad", unusable: "bad"};

export function alertsCard() {
  const list = live("alerts", ({receivers}) => table(COLUMNS, receivers.map(each => [
    el("span", {}, text(each.url), sub(each.id)), each.heartbeat ? "heartbeats" : "alerts",
    el("span", {}, pill(each.state, TONES[each.state]), sub(each.error)),
    el("span", {}, date(each.sent_at), sub(each.heartbeat && each.sent_at ? "or later" : "")),
    actions(
      button("Test", () => testDialog(each, list), "quiet", each.url),
      button("Remove", () => removeDialog(each, receivers), "quiet red", each.url)),
  ]), "No alert is set up, so nobody is told about problems."), {everyMs: 15_000});
  return card("Alerts", button("Add receiver", addDialog), list, command(dws("alert", "ls")));
}

function addDialog() {
  const url = input("url", {required: true}), heartbeat = input("heartbeat", {type: "checkbox"});
  // The command asks for the URL, which keeps it out of the shell's history.
  const line = () => dws("alert", "add", heartbeat.checked && "--heartbeat", "-");
  openDialog("Add a receiver of alerts", {
    body: [
      el("p", {}, "A problem that lasts a minute is sent once, then daily, and once more when it is resolved."),
      field("URL", url, "A webhook's https:// URL, or an Apprise URL such as ntfys://ntfy.sh/TOPIC or mailtos://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS. Its secrets cannot be shown again."),
      checkbox("Heartbeat", heartbeat, "Ping this URL while there are no problems, so that an outside service notices a dead cluster."),
    ],
    line, submit: "Add",
    run: async () => {
      const added = await post("alerts", {url: url.value, heartbeat: heartbeat.checked}), shown = added.receiver.url;
      reportChange(added.is_new ? `Added ${shown}. Test it to check that messages arrive.` : `${shown} was already added.`,
        {line: line(), more: added.warnings});
    },
  });
}

function testDialog({id, url}, list) {
  const send = () => post("alert-tests", {id}).finally(() => list.reload());
  openDialog(`Test ${url}`, {
    body: [
      el("p", {}, "The cluster sends a test in the same way as a real message. This takes some seconds."),
      loader(send, ({error}) => error ? message("bad", text(`The test failed: ${error}`)) : message("good", "The test was delivered.")),
    ],
    line: () => dws("alert", "test", id),
  });
}

function removeDialog({id, url, heartbeat}, receivers) {
  const line = () => dws("alert", "rm", id);
  openDialog("Remove this receiver?", {
    body: [
      el("p", {class: "text"}, heartbeat ? `The pings to ${url} will stop, so that service will report the cluster as down.` : `${url} will get no more alerts.`),
      receivers.length === 1 && message("warn", "It is the last one. Nobody will be told about problems."),
    ],
    line, submit: "Remove", isDestructive: true,
    run: async () => {
      await remove("alerts", {id});
      reportChange(`Removed ${url}.`, {line: line()});
    },
  });
}
