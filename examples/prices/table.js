// The table that both pages show. Nothing here is specific to Multibeam.

const table = document.body.appendChild(document.createElement("table"));

/** Shows the price of a topic, or removes its row if the price is empty. */
export function showPrice(topic, price) {
  const row = document.getElementById(topic) ?? Object.assign(table.insertRow(), { id: topic });
  if (price === "") return row.remove();
  row.replaceChildren();
  row.insertCell().textContent = topic.replace("price.", "");
  row.insertCell().textContent = price;
}
