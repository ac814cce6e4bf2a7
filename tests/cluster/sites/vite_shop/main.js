await navigator.serviceWorker.register("/sw.js");
await navigator.serviceWorker.ready;
const {order} = await import("./order.js");
document.title = await order();
