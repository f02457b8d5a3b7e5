// The dialog that republishes a stored message. The server reads the message, so its bytes never pass through the page.
import { Change, Field, Input } from "./change.js";
import { whole } from "./format.js";
import { html, useState } from "./lib.js";
import { link } from "./route.js";

function Plan({ plan, noTtl }) {
  if (plan.job) {
    const { stream, group, partition, offset } = plan.job;
    return html`<div class="plan"><p>This is a dead letter, so nothing is published. Instead, the workers of group${" "}
      <strong>${group}</strong> get job ${partition}/${offset} of <strong>${stream}</strong> again.</p></div>`;
  }
  return html`<div class="plan">
    <p>It becomes a new message with the same key and value. All readers get it, and so do other streams and NATS
      subscribers of its subject.</p>
    <p>It goes to partition ${plan.partition} of <strong>${plan.stream}</strong>${plan.subject && html`, on its subject <code>${plan.subject}</code>`}.</p>
    ${plan.left_out.length > 0 && html`<p>Left out: ${plan.left_out.join(", ")}.
      ${plan.left_out.includes("Nats-Msg-Id") && " With its id, it would count as a duplicate."}</p>`}
    ${plan.ttl && !noTtl && html`<p>Its time to live, ${plan.ttl}, begins again.</p>`}
  </div>`;
}

export function PublishAgain({ stream, message, session, onClose }) {
  const [to, setTo] = useState("");
  const [noTtl, setNoTtl] = useState(false);
  const [ack, setAck] = useState(null);
  const given = { name: stream, partition: message.partition, offset: message.offset, to, no_ttl: noTtl };
  const expires = message.headers.some(({ name }) => name.toLowerCase() === "nats-ttl");
  const shown = ack && ack.partition >= 0 && link("message", { stream: ack.stream, partition: ack.partition, offset: ack.offset });
  const result = ack && html`<p class="ack" role="status">${ack.done}.${" "}${shown && html`<a href=${shown} onClick=${onClose}>Show it</a>`}</p>`;
  return html`<${Change} title=${`Publish message ${whole(message.offset)} again`} action="publish-again" given=${given} stay
    session=${session} button="Publish" result=${result} onClose=${onClose} onDone=${setAck}
    plan=${(plan) => html`<${Plan} plan=${plan} noTtl=${noTtl} />`}>
    <${Field} label="To stream"><${Input} value=${to} onValue=${setTo} placeholder=${stream} /></${Field}>
    ${expires && html`<label class="check"><input type="checkbox" checked=${noTtl}
      onChange=${(event) => setNoTtl(event.target.checked)} />Without its time to live</label>`}
  </${Change}>`;
}
